//! podman as a user of the plugin: the machine's version with CNI, or version 5 with netavark.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::cni::NETWORK;
use crate::command::{self, ChildGuard};
use crate::containerd::IMAGE;
use crate::host::Host;
use crate::ns::Netns;
use crate::userland::Userland;

/// podman on one node. Its containers end when it is dropped.
#[derive(Debug)]
pub struct Podman {
    config: PathBuf,
    storage: PathBuf,
    userland: Userland,
}

impl Podman {
    /// Configures the machine's podman on a node, and loads the image.
    pub fn with_cni(host: &Host, image: &Path) -> Result<Self> {
        let network = format!(
            "network_backend = \"cni\"\ncni_plugin_dirs = [{:?}]\nnetwork_config_dir = {:?}",
            host.cni_bin_dir(),
            host.cni_conf_dir()
        );
        Self::start(host, image, &network, Userland::start(host)?)
    }

    /// Configures podman 5 on a node, and loads the image.
    pub fn with_netavark(host: &Host, image: &Path) -> Result<Self> {
        let network = format!(
            "network_backend = \"netavark\"\nfirewall_driver = \"iptables\"\nnetavark_plugin_dirs = [{:?}]\nnetwork_config_dir = {:?}",
            host.netavark_dir(),
            host.folder().join("networks")
        );
        let userland = Userland::start(host)?;
        userland.replace_usr("runtimes", "trixie")?;
        Self::start(host, image, &network, userland)
    }

    fn start(host: &Host, image: &Path, network: &str, userland: Userland) -> Result<Self> {
        let config = host.folder().join("containers.conf");
        std::fs::write(&config, configuration(network)).context("writing podman's configuration")?;
        let storage = host.folder().join("storage.conf");
        // The storage driver vfs works on every file system.
        let text = format!(
            "[storage]\ndriver = \"vfs\"\nrunroot = \"/run/containers\"\ngraphroot = {:?}\n",
            host.folder().join("containers")
        );
        std::fs::write(&storage, text).context("writing podman's storage configuration")?;
        let podman = Self { config, storage, userland };
        podman.run(&["load", "--quiet", "--input", &image.display().to_string()])?;
        Ok(podman)
    }

    /// Returns the namespaces in which podman runs.
    pub const fn userland(&self) -> &Userland {
        &self.userland
    }

    /// Runs `podman` with arguments, and returns its trimmed output.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        self.run_program("podman", arguments)
    }

    /// Runs `weave` where it finds podman and its containers, and returns its trimmed output.
    pub fn weave(&self, host: &Host, arguments: &[&str]) -> Result<String> {
        let run_dir = format!("--run-dir={}", host.run_dir().display());
        let program = host.agent_program().display().to_string();
        self.run_program(&program, &[&[run_dir.as_str()][..], arguments].concat())
    }

    /// Serves podman's API on a socket, as `podman.socket` of systemd does.
    pub fn serve_api(&self, socket: &Path) -> Result<ChildGuard> {
        let address = format!("unix://{}", socket.display());
        Ok(ChildGuard(self.command("podman", &["system", "service", "--time=0", &address])?.spawn()?))
    }

    fn run_program(&self, program: &str, arguments: &[&str]) -> Result<String> {
        Ok(command::succeed(self.command(program, arguments)?, "")?.trim().to_owned())
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Result<Command> {
        let mut command = self.userland.command(program)?;
        command
            .args(arguments)
            .env("CONTAINERS_CONF", &self.config)
            .env("CONTAINERS_STORAGE_CONF", &self.storage);
        Ok(command)
    }

    /// Starts a container on a network, and returns its id. The container may use `ping`.
    pub fn container(&self, name: &str, network: &str, options: &[&str]) -> Result<String> {
        let group = self.userland.cgroup();
        let mut arguments = vec!["run", "--detach", "--name", name, "--network", network];
        arguments.extend(["--cgroup-parent", &group, "--cap-add", "NET_RAW"]);
        arguments.extend(options);
        arguments.push(IMAGE);
        self.run(&arguments)
    }

    /// Creates a pod on a network. It starts with its first container.
    pub fn create_pod(&self, name: &str, network: &str) -> Result<()> {
        let group = format!("--cgroup-parent={}", self.userland.cgroup());
        self.run(&["pod", "create", "--name", name, "--network", network, "--infra-image", IMAGE, &group])
            .map(drop)
    }

    /// Returns the address of a container, as podman reports it.
    pub fn address(&self, name: &str) -> Result<Ipv4Addr> {
        let format = format!("{{{{ (index .NetworkSettings.Networks {NETWORK:?}).IPAddress }}}}");
        let shown = self.run(&["inspect", "--format", &format, name])?;
        shown.parse().with_context(|| format!("{name} has the address {shown:?}"))
    }

    /// Returns the network namespace of a running container.
    pub fn ns(&self, name: &str) -> Result<Netns> {
        let path = self.run(&["inspect", "--format", "{{ .NetworkSettings.SandboxKey }}", name])?;
        Netns::at(&self.userland.machine_path(&path)?, name)
    }

    /// Runs a program inside a container.
    pub fn exec(&self, name: &str, words: &[&str]) -> Result<String> {
        self.run(&[&["exec", name][..], words].concat())
    }

    /// Kills and removes a container.
    pub fn remove(&self, name: &str) -> Result<()> {
        self.run(&["rm", "--force", "--time", "0", name]).map(drop)
    }
}

fn configuration(network: &str) -> String {
    format!(
        r#"[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"

[network]
{network}

[containers]
apparmor_profile = "unconfined"
log_driver = "k8s-file"
"#
    )
}
