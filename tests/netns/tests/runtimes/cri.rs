//! containerd as the container runtime of a node, used through the CRI as the kubelet does.

use std::collections::HashMap;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::Value;
use weave_cri::Socket;
use weave_cri::messages::{
    LinuxPodSandboxConfig, PodSandboxConfig, PodSandboxMetadata, PodSandboxStatusResponse, PortMapping,
    Protocol,
};
use weave_netns::command::ChildGuard;
use weave_netns::containerd::{IMAGE, LOG};
use weave_netns::host::Host;
use weave_netns::ns::Netns;
use weave_netns::probe::{PORT, Server};
use weave_netns::userland::Userland;
use weave_netns::wait::eventually;

/// A running containerd. It ends when dropped, with all sandboxes.
#[derive(Debug)]
pub(crate) struct Containerd {
    _daemon: ChildGuard,
    socket: Socket,
    userland: Userland,
}

/// The properties of a sandbox.
#[derive(Debug, Clone, Default)]
pub(crate) struct SandboxSpec {
    name: String,
    ports: Vec<PortMapping>,
    annotations: HashMap<String, String>,
}

impl SandboxSpec {
    /// A sandbox for a pod of this name.
    pub(crate) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Publishes the pod's TCP port [`PORT`] on the node.
    #[must_use]
    pub(crate) fn host_port(mut self, host_port: u16) -> Self {
        self.ports.push(PortMapping {
            protocol: Protocol::Tcp.into(),
            container_port: PORT.into(),
            host_port: host_port.into(),
        });
        self
    }

    /// Adds an annotation.
    #[must_use]
    pub(crate) fn annotation(mut self, name: &str, value: &str) -> Self {
        self.annotations.insert(name.to_owned(), value.to_owned());
        self
    }
}

impl Containerd {
    /// Starts containerd on a node, and loads the image.
    pub(crate) fn start(host: &Host, image: &Path) -> Result<Self> {
        let folder = host.folder();
        let (config, socket) = (folder.join("containerd.toml"), folder.join("containerd.sock"));
        let conf_dir = host.cni_conf_dir();
        std::fs::create_dir_all(&conf_dir).context("creating the folder of networks")?;
        let text = configuration(&folder.join("containerd"), &socket, &host.cni_bin_dir(), &conf_dir);
        std::fs::write(&config, text).context("writing containerd's configuration")?;
        let log = File::create(folder.join(LOG)).context("creating containerd's log")?;
        let userland = Userland::start(host)?;
        let mut command = userland.command("containerd")?;
        command.arg("--config").arg(&config).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let daemon = ChildGuard(command.spawn().context("starting containerd")?);
        let runtime = Self { _daemon: daemon, socket: Socket::new(&socket), userland };
        eventually("containerd replies", || runtime.network_ready().map(drop))?;
        let address = socket.display().to_string();
        let archive = image.display().to_string();
        let load = ["-a", &address, "-n", "k8s.io", "images", "import", "--snapshotter", "native", &archive];
        runtime.userland.run("ctr", &load)?;
        Ok(runtime)
    }

    /// Returns whether containerd can attach pods. The inner error is containerd's reason if it cannot.
    pub(crate) fn network_ready(&self) -> Result<Result<(), String>> {
        self.socket.network_ready()
    }

    /// Waits until containerd can attach pods.
    pub(crate) fn wait_network_ready(&self) -> Result<()> {
        eventually("the runtime's network is ready", || {
            self.network_ready()?.map_err(|reason| anyhow!(reason))
        })
    }

    /// Creates a sandbox (RunPodSandbox).
    pub(crate) fn run(&self, spec: &SandboxSpec) -> Result<Sandbox> {
        let SandboxSpec { name, ports, annotations } = spec.clone();
        let metadata = PodSandboxMetadata {
            name: name.clone(),
            uid: name.clone(),
            namespace: "lab".to_owned(),
            attempt: 0,
        };
        let id = self.socket.run(PodSandboxConfig {
            metadata: Some(metadata),
            hostname: name.clone(),
            port_mappings: ports,
            annotations,
            linux: Some(LinuxPodSandboxConfig { cgroup_parent: self.userland.cgroup() }),
            ..Default::default()
        })?;
        let response = self.socket.status(&id)?;
        let netns = netns_path(&response)?;
        let status = response.status.context("a sandbox without status")?;
        ensure!(status.state == 0, "{name} is not ready after RunPodSandbox");
        let shown = status.network.unwrap_or_default().ip;
        let address = shown.parse().with_context(|| format!("{name} has the address {shown:?}"))?;
        let namespace = Netns::at(&self.userland.machine_path(&netns)?, &name)?;
        Ok(Sandbox { name, id, address, netns, namespace })
    }

    /// Stops a sandbox (StopPodSandbox).
    pub(crate) fn stop(&self, sandbox: &Sandbox) -> Result<()> {
        self.socket.stop(&sandbox.id).with_context(|| format!("stopping {}", sandbox.name))
    }

    /// Removes a sandbox (RemovePodSandbox).
    pub(crate) fn remove(&self, sandbox: &Sandbox) -> Result<()> {
        self.socket.remove(&sandbox.id).with_context(|| format!("removing {}", sandbox.name))
    }

    /// Returns whether containerd has a status for the sandbox.
    pub(crate) fn knows(&self, sandbox: &Sandbox) -> bool {
        self.socket.status(&sandbox.id).is_ok()
    }

    /// Returns the paths of all network namespaces that containerd has created.
    pub(crate) fn namespaces(&self) -> Result<Vec<PathBuf>> {
        let entries = match std::fs::read_dir(self.userland.machine_path("/run/netns")?) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.context("listing containerd's namespaces")?,
        };
        entries.map(|entry| Ok(entry?.path())).collect()
    }

    /// Deletes the path of a sandbox's namespace. The namespace itself remains.
    pub(crate) fn lose_namespace(&self, sandbox: &Sandbox) -> Result<()> {
        self.userland.run("umount", &["--lazy", &sandbox.netns])?;
        self.userland.run("rm", &[&sandbox.netns]).map(drop)
    }
}

/// A sandbox. It remains when this value is dropped.
#[derive(Debug)]
pub(crate) struct Sandbox {
    name: String,
    id: String,
    address: Ipv4Addr,
    netns: String,
    namespace: Netns,
}

impl Sandbox {
    /// Returns the sandbox's id, which is also CNI's container id.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Returns the address that containerd reports.
    pub(crate) const fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Returns the network namespace.
    pub(crate) const fn ns(&self) -> &Netns {
        &self.namespace
    }

    /// Starts a server on the sandbox's [`Self::service`] address.
    pub(crate) fn serve(&self) -> Result<Server> {
        Server::start(&self.namespace, &self.name, PORT)
    }

    /// Returns the sandbox's address with [`PORT`].
    pub(crate) fn service(&self) -> SocketAddr {
        SocketAddr::from((self.address, PORT))
    }
}

/// Returns the path of the sandbox's network namespace, which only the verbose status contains.
fn netns_path(response: &PodSandboxStatusResponse) -> Result<String> {
    let info: Value = serde_json::from_str(response.info.get("info").context("a status without info")?)?;
    let namespaces =
        info["runtimeSpec"]["linux"]["namespaces"].as_array().context("no namespaces in the info")?;
    let network = namespaces.iter().find(|namespace| namespace["type"] == "network");
    let path = network.and_then(|namespace| namespace["path"].as_str());
    path.map(str::to_owned).with_context(|| format!("no network namespace in {namespaces:?}"))
}

/// Returns the configuration. The snapshotter `native` also works on an overlay file system.
fn configuration(root: &Path, socket: &Path, bin_dir: &Path, conf_dir: &Path) -> String {
    let [root, socket, bin_dir, conf_dir] = [root, socket, bin_dir, conf_dir].map(Path::display);
    format!(
        r#"version = 2
root = "{root}"
state = "/run/containerd"

[debug]
level = "warn"

[grpc]
address = "{socket}"

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IMAGE}"
disable_tcp_service = true
disable_apparmor = true
restrict_oom_score_adj = true

[plugins."io.containerd.grpc.v1.cri".containerd]
snapshotter = "native"

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "{bin_dir}"
conf_dir = "{conf_dir}"
"#
    )
}
