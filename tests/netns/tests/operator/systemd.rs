//! The packages and their systemd units, on a node whose first process is systemd.

mod automation;
mod boots;
mod container_host;
mod encrypted_mesh;
mod host_dns;
mod rpm;

use std::path::{Path, PathBuf};
use std::process::Child;
use std::rc::Rc;

use anyhow::{Context as _, Result, ensure};
use weave_netns::agent::SYSTEM_PATH;
use weave_netns::disk::Disk;
use weave_netns::settings::Settings;
use weave_netns::wait::eventually;
use weave_netns::{Host, Lab, cgroup, command, run_in_lab};

use crate::installation::{self, Shell};

const BUILD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/package/build.sh");

/// Enters the control group $1, and runs the script $2 with the arguments $3 and $4 in new namespaces.
///
/// The node needs its own group in each hierarchy, because systemd removes all empty groups below its own. In a shared hierarchy,
/// that includes the new group of another test's unit or container. A new cpuset accepts no process until it has CPUs and memory.
const ENTER: &str = r#"set -eu
for hierarchy in /sys/fs/cgroup/*/ /sys/fs/cgroup; do
    mountpoint --quiet "$hierarchy" && [ -e "$hierarchy/cgroup.procs" ] || continue
    mkdir -p "$hierarchy/$1"
    for file in cpuset.cpus cpuset.mems; do
        if [ "$(stat -f -c %T "$hierarchy")" = cgroupfs ] && [ -e "$hierarchy/$file" ]; then cat "$hierarchy/$file" > "$hierarchy/$1/$file"; fi
    done
    echo $$ > "$hierarchy/$1/cgroup.procs"
done
exec unshare --fork --kill-child --pid --mount --cgroup --uts --propagation private bash -c "$2" boot "$3" "$4""#;

/// Starts systemd on a copy of the machine's files, whose changes are in the folder $2. The folder $1 appears there as /packages,
/// and $SYSTEM as /system. Empty targets replace the machine's own units.
const BOOT: &str = r#"set -eu
mount -t tmpfs tmpfs /run
mkdir -p "$2/changes" "$2/work" /run/root
mount -t overlay -o "lowerdir=/,upperdir=$2/changes,workdir=$2/work" overlay /run/root
cd /run/root
mount --rbind /dev dev
mount --rbind /sys sys
mount -t proc proc proc
mount -t tmpfs tmpfs run
if [ -e /sys/fs/cgroup/systemd ]; then
    mount -t tmpfs tmpfs sys/fs/cgroup
    mkdir sys/fs/cgroup/systemd
    mount -t cgroup -o none,name=systemd systemd sys/fs/cgroup/systemd
else
    mount -t cgroup2 cgroup2 sys/fs/cgroup
fi
if [ ! -e packages ]; then
    rm -rf etc/cni opt/cni var/lib/weave lib/systemd/system etc/systemd
    echo "$NAME" > etc/hostname
    mkdir -p packages system etc/systemd/system lib/systemd/system/weave.service.d
    for target in sysinit basic multi-user shutdown umount network-online sockets timers paths slices local-fs; do
        printf '[Unit]\nDefaultDependencies=no\n' > lib/systemd/system/$target.target
    done
    printf '[Service]\nStandardError=append:/var/log/weave.log\n' > lib/systemd/system/weave.service.d/log.conf
fi
mount --bind "$1" packages
mount --bind -o ro "$SYSTEM" system
pivot_root . mnt
umount -l /mnt
export container=lxc
exec /lib/systemd/systemd --system --unit=multi-user.target --log-target=console --show-status=0 --default-standard-output=null"#;

/// A node whose first process is systemd. All its processes end when this is dropped.
struct SystemdNode {
    unshare: Child,
    group: String,
    disk: Rc<Disk>,
}

impl SystemdNode {
    fn start(host: &Host, packages: &Path) -> Result<Self> {
        ensure!(Path::new("/lib/systemd/systemd").is_file(), "systemd is missing: run `make tools`");
        Self::boot(host, packages, Rc::new(large_disk(host)?))
    }

    /// Cuts the power, and starts the node again with only what is on its disk.
    fn reboot(self, host: &Host, packages: &Path) -> Result<Self> {
        let disk = Rc::clone(&self.disk);
        drop(self);
        host.power_off()?;
        host.power_on()?;
        Self::boot(host, packages, disk)
    }

    fn boot(host: &Host, packages: &Path, disk: Rc<Disk>) -> Result<Self> {
        let system = Settings::read()?.cache.join("weave-system-trixie/root/usr");
        ensure!(
            system.join("bin/resolvectl").exists(),
            "programs are missing: run tests/netns/fetch-system.sh"
        );
        Self::run_script(host, BOOT, &system, packages, disk)
    }

    /// Runs a script such as [`BOOT`] as the node's first process, and waits for the end of the boot.
    fn run_script(host: &Host, script: &str, system: &Path, packages: &Path, disk: Rc<Disk>) -> Result<Self> {
        let group = host.label();
        let packages = packages.display().to_string();
        let mut command = command::words("bash", ["-c", ENTER, "enter", &group, script, &packages]);
        command.arg(host.folder().join("disk")).env("SYSTEM", system).env("NAME", host.name());
        command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
        let node = Self { unshare: host.ns()?.start(command)?, group, disk };
        eventually("systemd runs", || node.run("systemctl is-active multi-user.target"))?;
        // The fields are the hierarchy, its controllers and the group.
        let groups = std::fs::read_to_string(format!("/proc/{}/cgroup", node.unshare.id()))?;
        let shared = groups.lines().find(|line| !line.contains("::") && !line.contains(&node.group));
        ensure!(shared.is_none(), "systemd would remove the groups of other tests in {shared:?}");
        Ok(node)
    }

    fn ensure_ready(&self) -> Result<()> {
        let ready = self.run("systemctl is-active weave && weave status && test -S /run/weave/cni.sock");
        ready.map(drop).with_context(|| self.run("tail -n 20 /var/log/weave.log").unwrap_or_default())
    }
}

impl Shell for SystemdNode {
    fn run(&self, line: &str) -> Result<String> {
        let parent = self.unshare.id();
        let children = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
        let init = children.split_whitespace().next().context("systemd has not started")?;
        let mut command = command::words("nsenter", ["-a", "-t", init, "bash", "-c", line]);
        // podman would pass the machine's proxy on to its containers.
        command.env_clear().env("PATH", format!("/usr/local/bin:{SYSTEM_PATH}")).env("HOME", "/root");
        command::succeed(command, "")
    }
}

impl Drop for SystemdNode {
    fn drop(&mut self) {
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();
        let group = &self.group;
        let _ = eventually("the control group is empty", || {
            cgroup::starting_with(group).iter().try_for_each(|group| Ok(cgroup::remove(group)?))
        });
    }
}

fn large_disk(host: &Host) -> Result<Disk> {
    let disk = Disk::mount(host.folder().join("disk"))?;
    disk.remount("size=2g")?;
    Ok(disk)
}

/// Builds packages with these file names. Returns their folder.
fn build_packages(lab: &Lab, files: &[&str]) -> Result<PathBuf> {
    let folder = lab.scratch().join("packages");
    std::fs::create_dir(&folder)?;
    for file in files {
        build_package(Path::new(BUILD), &lab.settings().binaries, &folder, file)?;
    }
    Ok(folder)
}

/// Builds `VERSION.deb` or `VERSION.rpm` in a folder, without compression.
fn build_package(script: &Path, binaries: &Path, folder: &Path, file: &str) -> Result<()> {
    let (version, _) = file.rsplit_once('.').context("no format")?;
    let mut build = command::words(script, [binaries, &folder.join(file)]);
    build.arg(version).env("DPKG_DEB_COMPRESSOR_TYPE", "none").env("RPM_PAYLOAD", "w0.gzdio");
    command::succeed(build, "").map(drop)
}

/// Returns the process of the agent, and the index of its bridge.
fn agent_and_bridge(node: &SystemdNode) -> Result<(String, String)> {
    let output = node.run("pidof weave; ip -o link show weave | cut -d: -f1")?;
    let (agent, bridge) = output.split_once('\n').context("no agent")?;
    Ok((agent.to_owned(), bridge.to_owned()))
}

fn install_and_start(node: &SystemdNode) -> Result<()> {
    let output = node.run("dpkg -i /packages/0.0.1.deb 2>&1")?;
    ensure!(output.contains("systemctl enable --now weave"), "no next step: {output}");
    node.run("systemctl is-active weave; test $? = 3").context("the agent was started without a token")?;
    node.run("test ! -e /etc/cni").context("a network is configured before the agent runs")?;
    node.run("test $(stat -c %a /etc/weave/weave.env) = 600").context("others can read the token")?;
    node.run("systemctl enable --now weave")?;
    eventually("the agent is ready", || node.ensure_ready())?;
    let refused = node.run(
        "echo IPALLOC_RANGE=junk >> /etc/weave/weave.env; weave doctor 2>&1 || true; sed -i /=junk/d /etc/weave/weave.env",
    )?;
    ensure!(refused.contains("IPALLOC_RANGE in /etc/weave/weave.env"), "the file is not named: {refused}");
    let examined = node.run("weave doctor || true")?;
    ensure!(examined.contains("ok       cni:"), "doctor does not find the package's plugin: {examined}");
    node.run("cmp /usr/bin/weave-net /usr/lib/cni/weave-net && grep portmap /etc/cni/net.d/10-weave.conflist")
        .map(drop)
}

/// Kills the agent more often than systemd allows by default, which is five times in 10 s.
fn kill_repeatedly(node: &SystemdNode) -> Result<()> {
    // A busy machine may be too slow to reach that limit.
    node.run("systemctl show weave | grep -x StartLimitIntervalUSec=0")?;
    for restarts in 1..=6 {
        node.run("kill -9 $(pidof weave)")?;
        eventually("systemd restarts the agent", || {
            let property = node.run("systemctl show weave -p NRestarts")?;
            ensure!(property.trim() == format!("NRestarts={restarts}"), "{property}");
            node.run("systemctl is-active weave")
        })?;
    }
    eventually("the last agent is ready", || node.ensure_ready())
}

fn update(node: &SystemdNode, command: &str, plugins: &str) -> Result<()> {
    let before = agent_and_bridge(node)?;
    node.run(&format!("echo '#edited' >> /etc/weave/weave.env; echo old > {plugins}/weave-net"))?;
    let output = node.run(&format!("{command} 2>&1"))?;
    eventually("the new agent is ready", || node.ensure_ready())?;
    let after = agent_and_bridge(node)?;
    ensure!(
        before.0 != after.0 && before.1 == after.1,
        "not restarted, or a new network: {before:?} {after:?}\n{output}"
    );
    node.run(&format!("cmp /usr/bin/weave-net {plugins}/weave-net"))
        .context("the CNI plugin is an old one")?;
    Ok(())
}

/// Removes the package from a copy of the node's files, as a person does who builds a disk image.
fn remove_in_chroot(node: &SystemdNode) -> Result<()> {
    let before = agent_and_bridge(node)?;
    node.run(
        "mkdir -p /run/image/{changes,work,root} && cd /run/image && \
         mount -t overlay -o lowerdir=/,upperdir=changes,workdir=work overlay root && \
         chroot root dpkg --remove weave && test ! -e root/usr/bin/weave && umount root",
    )?;
    let after = agent_and_bridge(node)?;
    ensure!(before == after, "the node's network changed: {before:?} {after:?}");
    Ok(())
}

/// Checks that a reset stops the unit, and that a purge keeps only the admin key, of which there may be no backup.
fn purge_admin_node(node: &SystemdNode) -> Result<()> {
    node.run("dpkg -i /packages/0.0.2.deb && echo WEAVE_LOCKED=true >> /etc/weave/weave.env && systemctl start weave")?;
    node.run("weave prime && weave reset --force && ! systemctl is-active weave && systemctl start weave")?;
    eventually("the node is ready", || node.run("weave status"))?;
    let output = node.run("dpkg --purge weave 2>&1")?;
    ensure!(output.contains("weave admin take-over") && output.contains("weave revoke"), "{output}");
    node.run("rm /var/lib/weave/admin-key && rmdir /var/lib/weave").map(drop)
}

fn update_with_a_wrong_value(node: &SystemdNode) -> Result<()> {
    let agent = node.run("pidof weave")?;
    node.run("echo IPALLOC_RANGE=10.64.0.0/12 >> /etc/weave/weave.env")?;
    let output = node.run("dpkg -i /packages/0.0.1.deb 2>&1")?;
    ensure!(output.contains("KEEPS RUNNING") && node.run("pidof weave")? == agent, "{output}");
    node.run("sed -i '$d' /etc/weave/weave.env").map(drop)
}

/// Installs the package over a manual installation, and follows the advice that it prints.
fn replace_manual_installation(node: &SystemdNode) -> Result<()> {
    node.run(
        "dpkg-deb -x /packages/0.0.1.deb /run/manual && cp /run/manual/usr/bin/* /usr/local/bin/ && \
         sed s,/usr/bin,/usr/local/bin, /run/manual/usr/lib/systemd/system/weave.service > /etc/systemd/system/weave.service && \
         systemctl enable --now weave",
    )?;
    eventually("the manual installation is ready", || node.ensure_ready())?;
    node.run("dpkg -i /packages/0.0.2.deb > /run/advice 2>&1; sed -n 's/^  //p' /run/advice | sh -e")?;
    eventually("the package's agent is ready", || node.ensure_ready())?;
    node.run("systemctl is-enabled weave && test $(readlink /proc/$(pidof weave)/exe) = /usr/bin/weave")
        .with_context(|| node.run("cat /run/advice").unwrap_or_default())
        .map(drop)
}

#[test]
#[ignore = "needs systemd: make test-system"]
fn debian_package_installs_updates_and_removes_the_agent() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        let node = SystemdNode::start(&host, &build_packages(lab, &["0.0.1.deb", "0.0.2.deb"])?)?;
        let has_network =
            || Ok::<_, anyhow::Error>(host.ns()?.has_link("weave")? && host.ns()?.has_link("weave-vx")?);

        install_and_start(&node)?;
        kill_repeatedly(&node)?;
        node.run("systemctl stop weave")?;
        node.run("systemctl is-active weave; test $? = 3").context("the unit is still active")?;
        ensure!(has_network()?, "the network ends with the agent");
        node.run("test -S /run/weave/cni.sock").context("the folder of the sockets is gone")?;
        node.run("systemctl start weave")?;
        eventually("the agent is ready again", || node.ensure_ready())?;
        update_with_a_wrong_value(&node)?;
        update(&node, "dpkg -i /packages/0.0.2.deb", "/usr/lib/cni")?;
        remove_in_chroot(&node)?;

        let output = node.run("dpkg --remove weave 2>&1")?;
        ensure!(
            node.run("pidof weave || test $? = 1")?.is_empty() && !has_network()?,
            "the agent remains: {output}"
        );
        node.run("test -z \"$(ls /usr/lib/cni /etc/cni/net.d | grep weave)\"").context("CNI files remain")?;
        node.run("test -e /var/lib/weave/weave.redb && grep -q edited /etc/weave/weave.env")
            .with_context(|| format!("state or settings are lost: {output}"))?;
        let output = node.run("dpkg -i /packages/0.0.2.deb 2>&1")?;
        ensure!(output.contains("systemctl enable --now weave"), "no next step: {output}");
        node.run("grep -q edited /etc/weave/weave.env").context("the settings are replaced")?;
        let output = node.run("dpkg --purge weave 2>&1")?;
        node.run("test ! -e /var/lib/weave && test ! -e /etc/weave")
            .with_context(|| format!("files remain: {output}"))?;
        purge_admin_node(&node)?;

        replace_manual_installation(&node)
    })
}

#[test]
#[ignore = "needs systemd: make test-system"]
fn debian_package_connects_pods_of_two_nodes_beside_a_firewall() {
    run_in_lab(|lab| {
        let packages = build_packages(lab, &["0.0.1.deb"])?;
        let first = SystemdNode::start(&*lab.host("first")?, &packages)?;
        let other = SystemdNode::start(&*lab.host("other")?, &packages)?;
        for node in [&first, &other] {
            installation::prepare(node)?;
            node.run("dpkg -i /packages/0.0.1.deb")?;
        }
        // The steps of the README, which the package also prints.
        first.run(encrypted_mesh::readme("echo WEAVE_LOCKED")?)?;
        first.run(encrypted_mesh::readme("systemctl enable --now weave &&")?)?;
        let joins = first.run(encrypted_mesh::readme("weave invite")?)?;
        let token = joins.split_whitespace().last().context("no token")?;
        other.run(&format!(
            "echo WEAVE_TOKEN={token} >> /etc/weave/weave.env && systemctl enable --now weave"
        ))?;
        eventually("the other agent is ready", || other.ensure_ready())?;
        // The agents restart in place, within the limits of their unit.
        first.run("weave set multicast=true")?;
        other.run("weave status multicast && systemctl show weave | grep -x NRestarts=0")?;
        installation::ensure_pods_communicate([&first, &other], "/usr/lib/cni")
    })
}
