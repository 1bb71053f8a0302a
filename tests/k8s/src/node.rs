//! A node of the cluster: containerd, kubelet and kube-proxy with their own filesystems and control groups.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::json;
use weave_netns::agent::SYSTEM_PATH;
use weave_netns::userland::Userland;
use weave_netns::wait::eventually;
use weave_netns::{Host, Lab};

use crate::control_plane::{ControlPlane, flags, path_text};
use crate::daemon::Daemon;
use crate::image::Images;
use crate::programs::program;

const CONTAINERD_TIMEOUT: Duration = Duration::from_secs(60);
/// Socket of containerd inside of the userland.
const SOCKET: &str = "/run/containerd/containerd.sock";
/// Default range of the manifest.
pub const POD_RANGE: &str = "10.32.0.0/12";

/// Prepares a userland as a node: /etc, /opt, /var/log, /sys, /var/lib on the node's disk, and control groups.
/// $1 is the folder for the disk, $2 that of the CNI plugins, $3 the control group, $4 the machine id.
const PREPARE_NODE: &str = r#"set -eu
mkdir -p "$1/var-lib" /run/etc /run/groups
mount --bind "$1/var-lib" /var/lib
mount --make-rshared /var/lib
mkdir -p /var/lib/containerd /var/lib/kubelet
# containerd creates overlay mounts, which are not possible on an overlay filesystem.
mount -t tmpfs tmpfs /var/lib/containerd
cp -a /etc/. /run/etc/
mount --bind /run/etc /etc
rm -rf /etc/cni && mkdir -p /etc/cni/net.d
rm -f /etc/machine-id && echo "$4" > /etc/machine-id
mount -t tmpfs tmpfs /var/log
mount -t tmpfs tmpfs /opt
mkdir -p /opt/cni/bin
cp "$2"/* /opt/cni/bin/
mount --rbind /sys/fs/cgroup /run/groups
mount -t sysfs sysfs /sys
mount --rbind /run/groups /sys/fs/cgroup
for hierarchy in /sys/fs/cgroup/*/; do
    [ "$(stat -f -c %T "$hierarchy")" = cgroupfs ] || continue
    mkdir -p "$hierarchy/$3"
    for file in cpuset.cpus cpuset.mems; do
        if [ -e "$hierarchy/$file" ]; then cat "$hierarchy/$file" > "$hierarchy/$3/$file"; fi
    done
done"#;

/// Runs `weave reset` from the image $1, as in docs/kubernetes.md and docs/migrating-from-weave-net.md.
const RESET: &str = r#"set -eu
mkdir -p /run/image
ctr -a "$2" -n k8s.io images mount "$1" /run/image > /dev/null
/run/image/usr/bin/weave reset
umount /run/image"#;

/// Creates an iptables wrapper in folder $1 that reports version $2. Without a version, the folder stays empty.
const IPTABLES_WRAPPER: &str = r#"set -eu
mkdir -p "$1"
if [ -n "$2" ]; then
    printf '#!/bin/sh\n[ "$1" != --version ] || { echo "iptables v%s"; exit; }\nexec /usr/sbin/iptables "$@"\n' "$2" > "$1/iptables"
    chmod 755 "$1/iptables"
fi"#;

#[derive(Debug)]
pub struct Node {
    host: Arc<Host>,
    plugins: PathBuf,
    images: Images,
    kubeconfigs: [PathBuf; 2],
    running: Mutex<Option<Running>>,
}

/// The processes of a node that is switched on.
#[derive(Debug)]
struct Running {
    kubelet: Option<Daemon>,
    proxy: Option<Daemon>,
    containerd: Daemon,
    userland: Userland,
}

impl Node {
    /// Starts a node on the lab's underlay. The control plane must have credentials for it.
    pub fn start(lab: &Lab, plane: &ControlPlane, images: &Images, name: &str) -> Result<Self> {
        let node = Self {
            host: lab.host(name)?,
            plugins: lab.settings().plugins.clone(),
            images: images.clone(),
            kubeconfigs: [
                plane.kubeconfig(&format!("system:node:{name}"))?,
                plane.kubeconfig("system:kube-proxy")?,
            ],
            running: Mutex::default(),
        };
        node.boot()?;
        Ok(node)
    }

    #[must_use]
    pub fn name(&self) -> &str {
        self.host.name()
    }

    #[must_use]
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Runs a program in the userland, which must succeed. Returns its output.
    pub fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        self.lock().as_ref().context("the node is off")?.userland.run(program, arguments)
    }

    /// Runs `weave reset` on a node without an agent. Returns its output.
    pub fn reset(&self) -> Result<String> {
        let image = format!("docker.io/library/{}", crate::image::WEAVE);
        self.run("bash", &["-c", RESET, "reset", &image, SOCKET])
    }

    /// Kills the kubelet and starts it again.
    pub fn restart_kubelet(&self) -> Result<()> {
        let mut running = self.lock();
        let running = running.as_mut().context("the node is off")?;
        running.kubelet.take().context("no kubelet")?.stop(&running.userland, "KILL")?;
        running.kubelet = Some(self.kubelet(&running.userland)?);
        Ok(())
    }

    /// Restarts kube-proxy with further options. With `iptables`, its iptables reports that version.
    pub fn restart_proxy(&self, iptables: Option<&str>, options: &[(&str, &str)]) -> Result<()> {
        let mut running = self.lock();
        let running = running.as_mut().context("the node is off")?;
        running.proxy.take().context("no kube-proxy")?.stop(&running.userland, "TERM")?;
        running.proxy = Some(self.proxy(&running.userland, iptables, options)?);
        Ok(())
    }

    /// Stops kube-proxy and removes its NAT rules.
    pub fn stop_proxy(&self) -> Result<()> {
        let mut running = self.lock();
        let running = running.as_mut().context("the node is off")?;
        running.proxy.take().context("no kube-proxy")?.stop(&running.userland, "TERM")?;
        running.userland.run("bash", &["-c", "iptables -t nat -F && iptables -t nat -X"]).map(drop)
    }

    pub fn stop_kubelet(&self) -> Result<()> {
        let mut running = self.lock();
        let running = running.as_mut().context("the node is off")?;
        running.kubelet.take().context("no kubelet")?.stop(&running.userland, "KILL")
    }

    /// Ends all processes and removes the network namespace, like a power failure.
    pub fn power_off(&self) -> Result<()> {
        drop(self.lock().take().context("the node is already off")?);
        self.host.power_off()
    }

    /// Starts the node with its former disk.
    pub fn power_on(&self) -> Result<()> {
        self.host.power_on()?;
        self.boot()
    }

    /// Returns an error with the end of the log if a program has ended.
    pub fn ensure_running(&self) -> Result<()> {
        let mut running = self.lock();
        let mut programs = running
            .iter_mut()
            .flat_map(|it| it.kubelet.iter_mut().chain(&mut it.proxy).chain([&mut it.containerd]));
        programs.try_for_each(Daemon::ensure_running).with_context(|| self.name().to_owned())
    }

    /// Returns the ends of the logs of kubelet, kube-proxy and containerd.
    #[must_use]
    pub fn diagnosis(&self) -> String {
        let running = self.lock();
        let Some(Running { kubelet, proxy, containerd, .. }) = &*running else {
            return format!("{} is off", self.name());
        };
        let tails = kubelet.iter().chain(proxy).chain([containerd]).map(Daemon::tail);
        format!("== {}\n{}", self.name(), tails.collect::<Vec<_>>().join("\n---\n"))
    }

    fn boot(&self) -> Result<()> {
        let userland = Userland::start(&self.host)?;
        let (disk, plugins, group) =
            (path_text(self.host.folder()), path_text(&self.plugins), userland.cgroup());
        let machine = format!("{:032x}", u128::from(u32::from(self.host.address())));
        userland.run("bash", &["-c", PREPARE_NODE, "prepare", &disk, &plugins, &group, &machine])?;
        let containerd = self.containerd(&userland)?;
        let kubelet = Some(self.kubelet(&userland)?);
        let proxy = Some(self.proxy(&userland, None, &[])?);
        *self.lock() = Some(Running { kubelet, proxy, containerd, userland });
        Ok(())
    }

    fn containerd(&self, userland: &Userland) -> Result<Daemon> {
        let config = self.host.folder().join("containerd.toml");
        fs::write(&config, containerd_configuration()).context("writing containerd's configuration")?;
        let arguments = ["--config".to_owned(), path_text(&config)];
        let mut daemon = Daemon::start(
            userland,
            self.host.folder(),
            "containerd",
            Path::new("/usr/bin/containerd"),
            &arguments,
        )?;
        eventually(CONTAINERD_TIMEOUT, "containerd responds", || {
            daemon.ensure_running()?;
            userland.run("ctr", &["-a", SOCKET, "version"])
        })?;
        for archive in self.images.archives() {
            self.import(userland, archive)?;
        }
        Ok(daemon)
    }

    fn import(&self, userland: &Userland, archive: &Path) -> Result<()> {
        let image = path_text(archive);
        userland.run("ctr", &["-a", SOCKET, "-n", "k8s.io", "images", "import", &image])?;
        Ok(())
    }

    /// Adds an image to the node.
    pub fn load_image(&self, archive: &Path) -> Result<()> {
        self.import(&self.lock().as_ref().context("the node is off")?.userland, archive)
    }

    fn kubelet(&self, userland: &Userland) -> Result<Daemon> {
        let config = self.host.folder().join("kubelet.json");
        let document = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": true}, "webhook": {"enabled": false}},
            "authorization": {"mode": "AlwaysAllow"},
            "cgroupDriver": "cgroupfs",
            "cgroupRoot": userland.cgroup(),
            "enforceNodeAllocatable": [],
            "failSwapOn": false,
            "evictionHard": {"memory.available": "1Mi", "nodefs.available": "1%", "imagefs.available": "1%"},
            "imageGCHighThresholdPercent": 100,
            "clusterDomain": "cluster.local",
            "clusterDNS": ["10.96.0.10"],
            // Start many pods at the same time.
            "serializeImagePulls": false,
            "registryPullQPS": 0,
            "eventRecordQPS": 0,
            "kubeAPIQPS": 50,
            "kubeAPIBurst": 100,
            "syncFrequency": "10s",
        });
        fs::write(&config, document.to_string()).context("writing the kubelet's configuration")?;
        let arguments = flags(&[
            ("config", &path_text(&config)),
            ("kubeconfig", &path_text(&self.kubeconfigs[0])),
            ("container-runtime", "remote"),
            ("container-runtime-endpoint", &format!("unix://{SOCKET}")),
            ("hostname-override", self.name()),
            ("node-ip", &self.host.address().to_string()),
            ("cert-dir", "/var/lib/kubelet/pki"),
        ]);
        Daemon::start(userland, self.host.folder(), "kubelet", &program("kubelet")?, &arguments)
    }

    fn proxy(&self, userland: &Userland, iptables: Option<&str>, options: &[(&str, &str)]) -> Result<Daemon> {
        let folder = format!("/run/iptables-{}", iptables.unwrap_or_default());
        userland.run("bash", &["-c", IPTABLES_WRAPPER, "wrap", &folder, iptables.unwrap_or_default()])?;
        let mut arguments = vec![format!("PATH={folder}:{SYSTEM_PATH}"), path_text(&program("kube-proxy")?)];
        arguments.extend(flags(&[
            ("kubeconfig", &path_text(&self.kubeconfigs[1])),
            ("proxy-mode", "iptables"),
            ("cluster-cidr", POD_RANGE),
            // Do not change the limit of the machine.
            ("conntrack-max-per-core", "0"),
            ("hostname-override", self.name()),
        ]));
        arguments.extend(flags(options));
        Daemon::start(userland, self.host.folder(), "kube-proxy", Path::new("/usr/bin/env"), &arguments)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn containerd_configuration() -> String {
    let sandbox = weave_netns::containerd::IMAGE;
    format!(
        r#"version = 2
root = "/var/lib/containerd"
state = "/run/containerd"

[debug]
level = "warn"

[grpc]
address = "{SOCKET}"

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{sandbox}"
disable_apparmor = true
restrict_oom_score_adj = true

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/opt/cni/bin"
conf_dir = "/etc/cni/net.d"
"#
    )
}
