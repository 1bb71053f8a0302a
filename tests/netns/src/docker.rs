//! Runs Docker's daemon on a node.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

use crate::command::{self, ChildGuard, Finished};
use crate::containerd::image;
use crate::ns::Netns;
use crate::userland::Userland;
use crate::{Host, Lab, eventually};

/// A running Docker with the tests' image. It ends when dropped, with all containers.
#[derive(Debug)]
pub struct Docker {
    daemon: Option<ChildGuard>,
    userland: Userland,
    socket: PathBuf,
}

impl Docker {
    /// Returns the option with which the node's agent finds this daemon.
    pub fn agent_flag(host: &Host) -> String {
        format!("--docker-api={}", socket(host).display())
    }

    /// Starts Docker 26. It has its own `/etc/docker`, whose plugins are those of [`Host::docker_plugin_dir`].
    pub fn start(lab: &Lab, host: &Host) -> Result<Self> {
        Self::start_from(lab, host, "runtimes", "trixie")
    }

    /// As [`Self::start`], with the Docker of Debian unstable: version 28 or later.
    pub fn start_unstable(lab: &Lab, host: &Host) -> Result<Self> {
        Self::start_from(lab, host, "docker", "sid")
    }

    fn start_from(lab: &Lab, host: &Host, download: &str, suite: &str) -> Result<Self> {
        let userland = Userland::start(host)?;
        let plugins = host.docker_plugin_dir();
        std::fs::create_dir_all(&plugins).context("creating the folder of Docker's plugins")?;
        let etc = format!(
            "mkdir /run/etc /run/work; mount -t overlay -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work overlay /etc
             rm -rf /etc/docker; mkdir /etc/docker; ln -s {} /etc/docker/plugins",
            plugins.display()
        );
        userland.run("sh", &["-ec", &etc])?;
        userland.replace_usr(download, suite)?;
        let mut docker = Self { daemon: None, userland, socket: socket(host) };
        docker.start_daemon()?;
        docker.run(&format!("docker load --input {}", image(lab)?.display()))?;
        Ok(docker)
    }

    /// Starts the daemon after [`Self::stop_daemon`].
    pub fn start_daemon(&mut self) -> Result<()> {
        // Only inside the userland can `env` find the programs of Docker.
        let mut daemon = self.userland.command("env")?;
        daemon.args([
            "dockerd",
            "--storage-driver=vfs",
            "--log-level=error",
            "--host=unix:///run/docker.sock",
        ]);
        daemon.arg(format!("--host=unix://{}", self.socket.display()));
        self.daemon = Some(ChildGuard(daemon.args(["--cgroup-parent", &self.userland.cgroup()]).spawn()?));
        eventually("Docker has started", || self.run("docker version")).map(drop)
    }

    /// Ends the daemon by a signal such as `TERM`, and waits for that.
    pub fn stop_daemon(&mut self, signal: &str) -> Result<()> {
        let pid = self.run("cat /run/docker.pid")?;
        self.run(&format!("kill -s {signal} {pid}"))?;
        self.daemon.take().context("Docker does not run")?.0.wait().map(drop).context("waiting for Docker")
    }

    /// Returns the namespaces in which the daemon runs.
    pub const fn userland(&self) -> &Userland {
        &self.userland
    }

    /// Runs a command line beside the daemon, and returns its output.
    pub fn run(&self, line: &str) -> Result<String> {
        self.userland.run("env", &line.split_whitespace().collect::<Vec<_>>())
    }

    /// Runs a program inside a container.
    pub fn exec(&self, name: &str, words: &[&str]) -> Result<String> {
        self.userland.run("env", &[&["docker", "exec", name][..], words].concat())
    }

    /// Returns the network namespace of a running container.
    pub fn ns(&self, name: &str) -> Result<Netns> {
        let path =
            self.run(&format!("docker inspect --format {{{{.NetworkSettings.SandboxKey}}}} {name}"))?;
        Netns::at(&self.userland.machine_path(path.trim())?, name)
    }

    /// As [`Self::run`], but succeeds whatever the exit code.
    pub fn try_run(&self, line: &str) -> Result<Finished> {
        let mut command = self.userland.command("env")?;
        command.args(line.split_whitespace());
        command::finish(command, "")
    }
}

fn socket(host: &Host) -> PathBuf {
    host.folder().join("dockerd.sock")
}
