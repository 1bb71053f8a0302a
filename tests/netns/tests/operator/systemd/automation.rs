//! Runs the examples of docs/start/automate.md with Debian's Ansible and cloud-init.
//!
//! The control machine is a node of the lab, too. It logs in to the others with SSH, as a user who needs sudo.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::container_host::BOOT_DEBIAN;
use super::*;

const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/examples");
const PAGE: &str = include_str!("../../../../../docs/start/automate.md");
const TOKEN_PREFIX: &str = "weave-invite-";
const SECOND_MESH: &str = "has no admin key, and a mesh may exist already";

const PREPARE_CONTROL: &str = r"set -eu; cd
cp /packages/examples/ansible/* .
cp /packages/0.0.1.deb weave.deb
mkdir .ssh
ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
printf '%s\n' 'User deploy' 'StrictHostKeyChecking no' 'UserKnownHostsFile /dev/null' 'LogLevel ERROR' > .ssh/config
cp .ssh/id_ed25519.pub /packages";

const START_SSH: &str = "set -eu
echo 127.0.1.1 $(hostname) >> /etc/hosts
install -D -m 644 /packages/id_ed25519.pub /home/deploy/.ssh/authorized_keys
ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
systemctl start ssh";

/// A machine with a newly installed Debian.
struct Machine {
    host: Arc<Host>,
    node: SystemdNode,
}

impl Machine {
    fn start(host: Arc<Host>, packages: &Path) -> Result<Self> {
        let disk = Rc::new(large_disk(&host)?);
        Self::boot(host, packages, disk)
    }

    fn boot(host: Arc<Host>, packages: &Path, disk: Rc<Disk>) -> Result<Self> {
        let system = Settings::read()?.cache.join("weave-ansible-trixie/root");
        ensure!(system.is_dir(), "programs are missing: run tests/netns/fetch-ansible.sh");
        let node = SystemdNode::run_script(&host, BOOT_DEBIAN, &system, packages, disk)?;
        Ok(Self { host, node })
    }

    /// Cuts the power and restores it. Returns what a boot needs.
    fn cut_power(self) -> Result<(Arc<Host>, Rc<Disk>)> {
        let disk = Rc::clone(&self.node.disk);
        drop(self.node);
        self.host.power_off()?;
        self.host.power_on()?;
        Ok((self.host, disk))
    }

    fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(line)?)?)
    }

    /// Returns an ID that changes with each start of the agent's unit.
    fn invocation(&self) -> Result<String> {
        self.run("systemctl is-active --quiet weave && systemctl show --value --property InvocationID weave")
    }

    /// Checks that the journal has no token, and that no file with a token is readable for its group or for others.
    fn ensure_tokens_are_private(&self) -> Result<()> {
        let token = format!("-E '{TOKEN_PREFIX}[[:alnum:]_-]{{20}}'");
        let found = self.run(&format!(
            "find /etc /home /root /run /tmp /var -xdev -type f ! -name weave.deb -perm /044 -exec grep -l {token} {{}} +; journalctl | grep {token}; true"
        ))?;
        ensure!(found.is_empty(), "{} has a token in:\n{found}", self.host.name());
        Ok(())
    }
}

impl Shell for Machine {
    fn run(&self, line: &str) -> Result<String> {
        self.node.run(line)
    }
}

/// The control machine, and the hosts of its inventory. The first host is the admin node.
struct Fleet {
    packages: PathBuf,
    control: Machine,
    hosts: Vec<Machine>,
}

impl Fleet {
    /// Boots the hosts of the example's inventory.
    fn start(lab: &Lab) -> Result<Self> {
        let packages = prepare_files(lab, &["0.0.1.deb", "0.0.2.deb"])?;
        let control = Machine::start(lab.host("control")?, &packages)?;
        control.run(PREPARE_CONTROL)?;
        let mut fleet = Self { packages, control, hosts: Vec::new() };
        for name in ["node1", "node2", "node3"] {
            fleet.insert(fleet.hosts.len(), lab.host(name)?)?;
        }
        Ok(fleet)
    }

    fn insert(&mut self, index: usize, host: Arc<Host>) -> Result<()> {
        self.control.run(&format!("echo {} {} >> /etc/hosts", host.address(), host.name()))?;
        let machine = Machine::start(host, &self.packages)?;
        machine.run(START_SSH)?;
        self.hosts.insert(index, machine);
        Ok(())
    }

    fn reinstall(&mut self, index: usize) -> Result<()> {
        // Ansible keeps its connections for a minute.
        self.control.run("for socket in ~/.ansible/cp/*; do ssh -O exit -S $socket any; done; true")?;
        let (host, disk) = self.hosts.remove(index).cut_power()?;
        drop(disk);
        self.insert(index, host)?;
        self.control.run("ip neighbour flush all").map(drop)
    }

    /// Runs the page's command with further options. Returns whether it has succeeded, and its output, which must have no secret.
    fn play(&self, options: &str) -> Result<(bool, String)> {
        let command = page_line("ansible-playbook ")?;
        let output = self.control.run(&format!(
            "cd; LC_ALL=C.UTF-8 {command} -vvv --diff {options} &> output; echo $?; cat output"
        ))?;
        let backup = self.control.run("cat ~/weave-admin.key || true")?;
        // The package's own advice has the prefix of a token, followed by an ellipsis.
        let token = output.split(TOKEN_PREFIX).skip(1).find(|rest| rest.starts_with(char::is_alphanumeric));
        ensure!(token.is_none(), "Ansible shows a token: {:.2000}", token.unwrap_or_default());
        ensure!(backup.lines().next().is_none_or(|key| !output.contains(key)), "Ansible shows the admin key");
        let warning = output.lines().find(|line| line.contains("WARNING]") && !line.contains("remote_tmp"));
        ensure!(warning.is_none(), "Ansible warns: {warning:?}");
        Ok((output.starts_with("0\n"), output))
    }

    /// Runs the playbook, which must succeed. Returns the hosts for which it reports changes.
    fn apply(&self, options: &str) -> Result<Vec<String>> {
        let (has_succeeded, output) = self.play(options)?;
        ensure!(has_succeeded, "the playbook has failed:\n{}", end_of(&output));
        let (_, recap) = output.split_once("PLAY RECAP").context("no recap")?;
        let rows = recap.lines().filter(|row| row.contains(" changed="));
        let changed = BTreeMap::from_iter(
            rows.filter_map(|row| Some((row.split_whitespace().next()?, !row.contains(" changed=0 ")))),
        );
        ensure!(
            options.contains("--limit") || changed.len() == self.hosts.len(),
            "hosts are missing:{recap}"
        );
        Ok(changed
            .into_iter()
            .filter(|(_, is_changed)| *is_changed)
            .map(|(name, _)| name.to_owned())
            .collect())
    }

    /// Runs the playbook, whose last task must fail with this text in its name or its output.
    fn ensure_fails(&self, options: &str, text: &str) -> Result<()> {
        let (has_succeeded, output) = self.play(options)?;
        let (_, last_task) = output.rsplit_once("\nTASK [").with_context(|| output.clone())?;
        ensure!(!has_succeeded && last_task.contains(text), "expected {text:?}:\n{}", end_of(&output));
        Ok(())
    }

    fn invocations(&self) -> Result<Vec<String>> {
        self.hosts.iter().map(Machine::invocation).collect()
    }

    fn ensure_mesh(&self) -> Result<()> {
        ensure_mesh(&self.hosts)?;
        self.control.ensure_tokens_are_private()?;
        self.control
            .run("test $(stat -c %a ~/weave-admin.key) = 600")
            .context("the backup is not private")?;
        for host in &self.hosts {
            host.run("test $(stat -c %a /etc/weave/weave.env) = 600 && systemctl is-enabled weave")?;
        }
        Ok(())
    }
}

/// Builds packages, and copies the examples next to them. Returns their folder.
fn prepare_files(lab: &Lab, packages: &[&str]) -> Result<PathBuf> {
    let folder = build_packages(lab, packages)?;
    command::succeed(command::words("cp", [Path::new("-r"), Path::new(EXAMPLES), &folder]), "")?;
    Ok(folder)
}

/// Returns the page's command that begins with these words.
fn page_line(start: &str) -> Result<&'static str> {
    let line = PAGE.lines().map(str::trim).find(|line| line.starts_with(start));
    line.with_context(|| format!("the page lacks {start}"))
}

/// Returns the last lines of Ansible's output, without those about SSH.
fn end_of(output: &str) -> String {
    let lines = Vec::from_iter(output.lines().filter(|line| !line.starts_with('<')));
    lines[lines.len().saturating_sub(120)..].join("\n")
}

/// Checks that exactly these machines form a locked, encrypted and healthy mesh, whose admin node is the first.
fn ensure_mesh(machines: &[Machine]) -> Result<()> {
    let admin = machines[0].json("weave admin --json")?;
    ensure!(admin["locked"] == true && admin["local"] == true, "{admin}");
    for machine in machines {
        let own = machine.json("weave admin --json")?;
        ensure!(own["key"] == admin["key"], "{} is in another mesh: {own}", machine.host.name());
        machine.ensure_tokens_are_private()?;
    }
    let count = machines.len();
    let encrypted = format!("{} paths must be encrypted", count * (count - 1));
    eventually("all paths work and are encrypted", || {
        let checked = machines[0].run("weave check")?;
        ensure!(checked.contains(&encrypted) && checked.contains("All is well"), "{checked}");
        Ok(())
    })
}

#[test]
#[ignore = "needs systemd and Ansible: make test-system STAGE=long"]
fn long_playbook_installs_extends_and_upgrades_a_locked_mesh() {
    run_in_lab(|lab| {
        let mut fleet = Fleet::start(lab)?;
        let address = fleet.hosts[0].host.address();
        fleet
            .control
            .run(&format!("sed -i 's/# weave_/weave_/; s/hub.example.org/{address}/' ~/inventory.yaml"))?;
        ensure!(fleet.apply("")? == ["node1", "node2", "node3"]);
        fleet.ensure_mesh()?;
        fleet.hosts[2].run("weave status | grep 'Range: 10.48.0.0/12' && test -x /opt/cni/bin/weave-net")?;

        let started = fleet.invocations()?;
        let changed = fleet.apply("")?;
        ensure!(changed.is_empty(), "the second run has changed {changed:?}");
        ensure!(fleet.invocations()? == started, "the second run has restarted an agent");

        fleet.insert(3, lab.host("node4")?)?;
        fleet.control.run(r"sed -i 's/^\( *\)node3:/&\n\1node4:/' ~/inventory.yaml")?;
        let changed = fleet.apply("")?;
        ensure!(changed == ["node4"], "adding a host has changed {changed:?}");
        ensure!(fleet.invocations()?[..3] == started, "adding a host has restarted an agent");
        fleet.ensure_mesh()?;

        // The new agent could not start with this setting, so the upgrade must not get past node2.
        fleet.control.run("cp /packages/0.0.2.deb ~/weave.deb")?;
        fleet.hosts[1].run("echo WEAVE_MTU=junk >> /etc/weave/weave.env")?;
        fleet.ensure_fails("", "runs the installed binary")?;
        let halfway = fleet.invocations()?;
        ensure!(halfway[0] != started[0] && halfway[1..3] == started[1..], "not only node1 is upgraded");

        fleet.hosts[1].run("sed -i /=junk/d /etc/weave/weave.env && systemctl restart weave")?;
        let changed = fleet.apply("")?;
        ensure!(changed == ["node3", "node4"], "the rest of the upgrade has changed {changed:?}");
        for host in &fleet.hosts {
            host.run(
                "dpkg-query --show weave | grep 0.0.2 && test /proc/$(pidof weave)/exe -ef /usr/bin/weave",
            )?;
        }
        fleet.ensure_mesh()
    });
}

/// Ends a first run after the admin node. node2 then starts without a token, and node3 with one that has expired.
fn interrupt_first_run(fleet: &Fleet) -> Result<()> {
    let [admin, second, third] = &fleet.hosts[..] else { anyhow::bail!("not three hosts") };
    fleet.ensure_fails("--limit node1", SECOND_MESH)?;
    // A directory in the place of the package makes its installation fail.
    second.run("mkdir -p /var/cache/weave.deb")?;
    fleet.ensure_fails("", "Install the package")?;
    second.run(
        "rm -r /var/cache/weave.deb && dpkg -i /packages/0.0.1.deb && systemctl start weave && weave prime",
    )?;
    let started = second.invocation()?;
    fleet.ensure_fails("--limit node2", "Refuse a host that is working in another mesh")?;
    ensure!(second.invocation()? == started, "the agent of the other mesh was restarted");
    second.run("weave reset --force")?;

    let invitation = admin.json("weave invite --json --for 1s")?;
    let token = invitation["token"].as_str().context("no token")?;
    eventually("the invitation expires", || admin.run("weave invite --list | grep expired"))?;
    third.run(&format!(
        "dpkg -i /packages/0.0.1.deb && echo WEAVE_TOKEN={token} >> /etc/weave/weave.env && systemctl enable --now --no-block weave"
    ))?;
    eventually("node3 is refused", || third.run("journalctl --unit weave | grep expired")).map(drop)
}

/// Reinstalls the admin node, and brings it back with the playbook's backup.
fn lose_admin_node(fleet: &mut Fleet) -> Result<()> {
    fleet.reinstall(0)?;
    // Each of these runs has only one sign of the mesh: the backup, the members, or hosts that it does not see.
    fleet.control.run("cd; mv inventory.yaml all.yaml; sed '/node[23]:/d' all.yaml > inventory.yaml")?;
    fleet.ensure_fails("", SECOND_MESH)?;
    fleet.control.run("cd; mv all.yaml inventory.yaml; mv weave-admin.key /packages/admin.key")?;
    fleet.ensure_fails("", SECOND_MESH)?;
    fleet.ensure_fails("--limit node1", SECOND_MESH)?;

    let admin = &fleet.hosts[0];
    admin.run("test ! -e /var/lib/weave && dpkg -i /packages/0.0.1.deb")?;
    admin.run("weave admin restore /packages/admin.key && systemctl enable --now weave")?;
    eventually("the members are back", || admin.run("test $(weave nodes | grep -c ' online ') = 2"))?;
    admin.run("weave admin accept")?;
    let changed = fleet.apply("")?;
    ensure!(changed == ["node1"], "the run after the restore has changed {changed:?}");
    fleet.ensure_mesh()
}

#[test]
#[ignore = "needs systemd and Ansible: make test-system STAGE=long"]
fn long_playbook_recovers_and_never_starts_a_second_mesh() {
    run_in_lab(|lab| {
        let mut fleet = Fleet::start(lab)?;
        // Pipelining makes the many runs faster. The other test has Ansible's defaults.
        fleet.control.run(r"printf '[connection]\npipelining = true\n' > ~/ansible.cfg")?;
        interrupt_first_run(&fleet)?;
        let changed = fleet.apply("--limit weave_members")?;
        ensure!(changed == ["node2", "node3"], "the repeated run has changed {changed:?}");
        fleet.ensure_mesh()?;
        lose_admin_node(&mut fleet)?;

        let [admin, second, third] = &fleet.hosts[..] else { anyhow::bail!("not three hosts") };
        lab.cut(&[&third.host], &[&admin.host, &second.host])?;
        fleet.ensure_fails("--limit node3", "Test all paths")?;
        ensure!(fleet.apply("--limit '!node3'")?.is_empty(), "skipping a host has changed others");

        // A node that has lost its state and its devices has nothing but the empty token to hold it back.
        third.run("weave reset --force && ! systemctl start weave")?;
        eventually("the agent refuses to start", || {
            third.run("journalctl --unit weave | grep 'WEAVE_TOKEN is empty'")
        })
        .map(drop)
    });
}

/// Boots a machine whose cloud-init finds the example in a local directory, with these values. Waits for cloud-init's end.
fn boot_with_user_data(lab: &Lab, name: &str, packages: &Path, values: [&str; 3]) -> Result<Machine> {
    let [url, checksum, token] = values;
    let machine = Machine::start(lab.host(name)?, packages)?;
    machine.run(&format!(
        "set -eu; umask 077; mkdir -p /var/lib/cloud/seed/nocloud; cd /var/lib/cloud/seed/nocloud
         echo 'instance-id: {name}' > meta-data
         sed 's,https://packages.example.org/weave.deb,{url},; s/CHECKSUM/{checksum}/; s/=.TOKEN./={token}/' \
             /packages/examples/cloud-init/user-data.yaml > user-data
         cloud-init schema --config-file user-data
         systemctl enable cloud-init-main cloud-init-local cloud-init-network cloud-config cloud-final
         systemctl add-wants multi-user.target cloud-init.target"
    ))?;
    let (host, disk) = machine.cut_power()?;
    let machine = Machine::boot(host, packages, disk)?;
    eventually("cloud-init has finished", || machine.run("test -e /run/cloud-init/result.json"))?;
    Ok(machine)
}

#[test]
#[ignore = "needs systemd and cloud-init: make test-system STAGE=long"]
fn long_cloud_init_joins_machines_with_one_invitation() {
    run_in_lab(|lab| {
        let packages = prepare_files(lab, &["0.0.1.deb"])?;
        let admin = Machine::start(lab.host("admin")?, &packages)?;
        admin.run("dpkg -i /packages/0.0.1.deb && echo WEAVE_LOCKED=true >> /etc/weave/weave.env")?;
        admin.run("systemctl enable --now weave && weave prime")?;
        admin.run("systemd-run python3 -m http.server --directory /packages 8000")?;
        let url = format!("http://{}:8000/0.0.1.deb", admin.host.address());
        let checksum = admin.run("sha256sum < /packages/0.0.1.deb | head -c 64")?;
        let printed = admin.run(page_line("weave invite --uses")?)?;
        let token = printed.split_whitespace().last().context("no token")?;

        let refused = boot_with_user_data(lab, "tampered", &packages, [&url, &"0".repeat(64), token])?;
        refused.run("grep 'did NOT match' /var/log/cloud-init-output.log && test ! -e /usr/bin/weave")?;
        refused.run("cloud-init status | grep 'status: error'")?;

        let mut machines = vec![admin];
        for name in ["worker1", "worker2"] {
            let worker = boot_with_user_data(lab, name, &packages, [&url, &checksum, token])?;
            let output = || worker.run("cat /var/log/cloud-init-output.log").unwrap_or_default();
            worker.run(page_line("cloud-init status")?).with_context(output)?;
            worker.run("nft list table inet block_metadata")?;
            machines.push(worker);
        }
        ensure_mesh(&machines)?;

        let admin = &machines[0];
        let nodes = admin.json("weave nodes --json")?;
        ensure!(nodes[1]["member"]["mark"].to_string().contains("temporary"), "{nodes}");
        let state = || Ok::<_, anyhow::Error>(admin.json("weave invite --list --json")?[0]["state"].clone());
        admin.run(page_line("weave revoke --yes --keep-invitation")?)?;
        ensure!(state()? == "open", "the invitation has ended");
        admin.run("weave revoke --yes worker2")?;
        ensure!(state()? == "cancelled", "the invitation is not cancelled");
        Ok(())
    });
}
