//! A node of the cluster: containerd, kubelet and kube-proxy with their own filesystems and control groups.

use std::fs;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::Host;
use weave_netns::agent::SYSTEM_PATH;
use weave_netns::ns::Netns;
use weave_netns::userland::Userland;

use crate::control_plane::{ControlPlane, Families, flags, path_text};
use crate::daemon::Daemon;
use crate::programs::{self, PROGRAMS};
use crate::wait::eventually;

/// Default range of the manifest.
pub const POD_RANGE: &str = "10.32.0.0/12";
/// The value of `WEAVE_IPV6_PREFIX` for a cluster with IPv6, and the IPv6 range of pods then.
pub const IPV6_PREFIX: &str = "fd00:6::/64";
const POD_RANGE6: &str = "fd00:6::a20:0/108";

/// Prepares a userland as a node: /etc, /opt, /var/log, /sys, /var/lib on the node's disk, and control groups.
/// $1 is the folder for the disk, $2 the control group, $3 the machine id.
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
rm -f /etc/machine-id && echo "$3" > /etc/machine-id
mount -t tmpfs tmpfs /var/log
mount -t tmpfs tmpfs /opt
mkdir -p /opt/cni/bin
cp /usr/lib/cni/{bandwidth,bridge,host-local,loopback,portmap} /opt/cni/bin/
mount --rbind /sys/fs/cgroup /run/groups
mount -t sysfs sysfs /sys
mount --rbind /run/groups /sys/fs/cgroup
# With cgroup v2, the kubelet requires that its group has all controllers. Only the parent group can pass them on.
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    for controller in $(< /sys/fs/cgroup/cgroup.controllers); do echo "+$controller" > /sys/fs/cgroup/cgroup.subtree_control; done
    mkdir -p "/sys/fs/cgroup/$2"
fi
# With cgroup v1, each controller has a hierarchy of its own.
for hierarchy in /sys/fs/cgroup/*/; do
    [ "$(stat -f -c %T "$hierarchy")" = cgroupfs ] || continue
    mkdir -p "$hierarchy/$2"
    for file in cpuset.cpus cpuset.mems; do
        if [ -e "$hierarchy/$file" ]; then cat "$hierarchy/$file" > "$hierarchy/$2/$file"; fi
    done
done"#;

/// Runs `weave reset` from the image $1, as in docs/start/kubernetes.md and docs/start/migrating-from-weave-net.md.
const RESET: &str = r#"set -eu
mkdir -p /run/image
ctr -n k8s.io images mount "$1" /run/image > /dev/null
/run/image/usr/bin/weave reset
umount /run/image"#;

/// Creates a wrapper of iptables in folder $1 that reports an old version.
const OLD_IPTABLES: &str = r#"set -eu
mkdir -p "$1"
printf '#!/bin/sh\n[ "$1" != --version ] || { echo "iptables v1.6.1"; exit; }\nexec /usr/sbin/iptables "$@"\n' > "$1/iptables"
chmod 755 "$1/iptables""#;

/// How kube-proxy writes the rules for Services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyMode {
    Iptables,
    /// With an iptables that is too old for `--random-fully`.
    OldIptables,
    Nftables,
}

#[derive(Debug)]
pub struct Node {
    host: Arc<Host>,
    /// The archives that the node imports when it starts.
    images: Vec<PathBuf>,
    /// The mode in which kube-proxy starts with the node.
    mode: ProxyMode,
    families: Families,
    kubeconfigs: [PathBuf; 2],
    /// The URL of the proxy through which kubelet and kube-proxy reach the API server, or empty.
    https_proxy: String,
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
    /// Starts a node on a host. The control plane must have credentials for it.
    pub fn start(
        host: Arc<Host>,
        plane: &ControlPlane,
        images: &[PathBuf],
        mode: ProxyMode,
        https_proxy: &str,
    ) -> Result<Self> {
        let node = Self {
            https_proxy: https_proxy.to_owned(),
            images: images.to_vec(),
            mode,
            families: plane.families(),
            kubeconfigs: [
                plane.kubeconfig(&format!("system:node:{}", host.name()))?,
                plane.kubeconfig("system:kube-proxy")?,
            ],
            running: Mutex::default(),
            host,
        };
        node.boot()?;
        Ok(node)
    }

    pub fn name(&self) -> &str {
        self.host.name()
    }

    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Runs a program in the userland, which must succeed. Returns its output.
    pub fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        self.lock().as_ref().context("the node is off")?.userland.run(program, arguments)
    }

    /// Opens the network namespace of the pod with this address.
    pub fn pod_namespace(&self, address: &str) -> Result<Netns> {
        pod_namespace(&self.lock().as_ref().context("the node is off")?.userland, address)
    }

    /// Runs `weave reset` from an image, on a node without an agent. Returns its output.
    pub fn reset(&self, image: &str) -> Result<String> {
        self.run("bash", &["-c", RESET, "reset", image])
    }

    /// Kills the kubelet and starts it again.
    pub fn restart_kubelet(&self) -> Result<()> {
        let mut running = self.lock();
        let running = running.as_mut().context("the node is off")?;
        running.kubelet.take().context("no kubelet")?.stop(&running.userland, "KILL")?;
        running.kubelet = Some(self.kubelet(&running.userland)?);
        Ok(())
    }

    /// Restarts kube-proxy with further options. It removes the rules of another mode by itself.
    pub fn restart_proxy(&self, mode: ProxyMode, options: &[(&str, &str)]) -> Result<()> {
        let mut running = self.lock();
        let running = running.as_mut().context("the node is off")?;
        running.proxy.take().context("no kube-proxy")?.stop(&running.userland, "TERM")?;
        running.proxy = Some(self.proxy(&running.userland, mode, options)?);
        Ok(())
    }

    /// Checks that the node has kube-proxy's rules of this mode, and of no other.
    pub fn check_proxy_mode(&self, mode: ProxyMode) -> Result<()> {
        let rules = self.run("bash", &["-c", "iptables-save -t nat && nft list tables"])?;
        let found = ["KUBE-SVC", "--random-fully", "table ip kube-proxy"].map(|text| rules.contains(text));
        let expected =
            [mode != ProxyMode::Nftables, mode == ProxyMode::Iptables, mode == ProxyMode::Nftables];
        ensure!(found == expected, "{} has other rules than those of {mode:?}: {rules}", self.name());
        Ok(())
    }

    /// Stops kube-proxy and removes its rules.
    pub fn stop_proxy(&self) -> Result<()> {
        let mut running = self.lock();
        let running = running.as_mut().context("the node is off")?;
        running.proxy.take().context("no kube-proxy")?.stop(&running.userland, "TERM")?;
        running.userland.run("bash", &["-c", &format!("{PROGRAMS}/kube-proxy --cleanup")]).map(drop)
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
    pub fn diagnosis(&self) -> String {
        let running = self.lock();
        let Some(Running { kubelet, proxy, containerd, .. }) = &*running else {
            return format!("{} is off", self.name());
        };
        let tails = kubelet.iter().chain(proxy).chain([containerd]).map(Daemon::tail);
        format!("== {}\n{}", self.name(), tails.collect::<Vec<_>>().join("\n---\n"))
    }

    fn boot(&self) -> Result<()> {
        self.families.configure(&self.host)?;
        let userland = prepare(&self.host)?;
        let containerd = start_containerd(&self.host, &userland, &self.images)?;
        let kubelet = Some(self.kubelet(&userland)?);
        let proxy = Some(self.proxy(&userland, self.mode, &[])?);
        *self.lock() = Some(Running { kubelet, proxy, containerd, userland });
        Ok(())
    }

    fn kubelet(&self, userland: &Userland) -> Result<Daemon> {
        let config = self.host.folder().join("kubelet.json");
        let document = kubelet_configuration(userland);
        fs::write(&config, document.to_string()).context("writing the kubelet's configuration")?;
        let addresses: Vec<_> = self.families.addresses(&self.host).iter().map(ToString::to_string).collect();
        let mut arguments = vec![format!("HTTPS_PROXY={}", self.https_proxy), format!("{PROGRAMS}/kubelet")];
        arguments.extend(flags(&[
            ("config", &path_text(&config)),
            ("kubeconfig", &path_text(&self.kubeconfigs[0])),
            ("hostname-override", self.name()),
            ("node-ip", &addresses.join(",")),
            ("cert-dir", "/var/lib/kubelet/pki"),
        ]));
        Daemon::start(userland, self.host.folder(), "kubelet", "env", &arguments)
    }

    fn proxy(&self, userland: &Userland, mode: ProxyMode, options: &[(&str, &str)]) -> Result<Daemon> {
        let folder = format!("/run/{mode:?}");
        if mode == ProxyMode::OldIptables {
            userland.run("bash", &["-c", OLD_IPTABLES, "wrap", &folder])?;
        }
        let mut arguments = vec![
            format!("PATH={folder}:{SYSTEM_PATH}"),
            format!("HTTPS_PROXY={}", self.https_proxy),
            format!("{PROGRAMS}/kube-proxy"),
        ];
        arguments.extend(flags(&[
            ("kubeconfig", &path_text(&self.kubeconfigs[1])),
            ("proxy-mode", if mode == ProxyMode::Nftables { "nftables" } else { "iptables" }),
            ("cluster-cidr", &self.families.select(POD_RANGE, POD_RANGE6).join(",")),
            // Do not change the limit of the machine.
            ("conntrack-max-per-core", "0"),
            ("hostname-override", self.name()),
        ]));
        arguments.extend(flags(options));
        Daemon::start(userland, self.host.folder(), "kube-proxy", "env", &arguments)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens the network namespace of the pod with this address.
pub fn pod_namespace(userland: &Userland, address: &str) -> Result<Netns> {
    let find = r#"for ns in /run/netns/*; do nsenter --net="$ns" ip -o address | grep -q " $1/" && echo "$ns"; done; true"#;
    let path = userland.run("bash", &["-c", find, "find", address])?;
    Netns::at(&userland.machine_path(path.trim())?, address)
}

/// Starts a userland with the folders and control groups of a node.
pub(crate) fn prepare(host: &Host) -> Result<Userland> {
    let userland = programs::userland(host)?;
    let (disk, group) = (path_text(host.folder()), userland.cgroup());
    let machine = format!("{:032x}", u128::from(u32::from(host.address())));
    userland.run("bash", &["-c", PREPARE_NODE, "prepare", &disk, &group, &machine])?;
    Ok(userland)
}

pub(crate) fn start_containerd(host: &Host, userland: &Userland, images: &[PathBuf]) -> Result<Daemon> {
    let config = host.folder().join("containerd.toml");
    fs::write(&config, containerd_configuration()).context("writing containerd's configuration")?;
    let arguments = ["--config".to_owned(), path_text(&config)];
    let mut daemon = Daemon::start(userland, host.folder(), "containerd", "containerd", &arguments)?;
    eventually("containerd responds", || {
        daemon.ensure_running()?;
        userland.run("ctr", &["version"])
    })?;
    for archive in images {
        userland.run("ctr", &["-n", "k8s.io", "images", "import", "--local", &path_text(archive)])?;
    }
    Ok(daemon)
}

pub(crate) fn kubelet_configuration(userland: &Userland) -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": true}, "webhook": {"enabled": false}},
        "authorization": {"mode": "AlwaysAllow"},
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "failCgroupV1": false,
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": userland.cgroup(),
        "enforceNodeAllocatable": [],
        "failSwapOn": false,
        "evictionHard": {"memory.available": "1Mi", "nodefs.available": "1%", "imagefs.available": "1%"},
        "imageGCHighThresholdPercent": 100,
        "clusterDomain": "cluster.local",
        "clusterDNS": ["10.96.0.10"],
        // Pods get nothing from the machine's resolver.
        "resolvConf": "",
        // The default is in /usr, which all tests share.
        "volumePluginDir": "/run/volume-plugins",
        // Start many pods at the same time.
        "serializeImagePulls": false,
        "registryPullQPS": 0,
        "eventRecordQPS": 0,
        "syncFrequency": "10s",
    })
}

fn containerd_configuration() -> String {
    let sandbox = weave_netns::containerd::IMAGE;
    format!(
        r#"version = 3

[debug]
level = "warn"

[plugins."io.containerd.cri.v1.images".pinned_images]
sandbox = "{sandbox}"

[plugins."io.containerd.cri.v1.runtime"]
disable_apparmor = true
restrict_oom_score_adj = true

[plugins."io.containerd.cri.v1.runtime".cni]
bin_dirs = ["/opt/cni/bin"]
conf_dir = "/etc/cni/net.d"
"#
    )
}
