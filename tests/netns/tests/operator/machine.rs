//! A node on which the commands of the manual run as they are printed.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use weave_netns::{Host, Lab, command, eventually};

use crate::installation::{self, Shell};

/// Gives a process the host name `$0`, and its own directories for the commands. `ip netns exec` has unshared the mounts.
const NEW_MACHINE: &str = "set -e; hostname $0; mount -t tmpfs none /run; cp -a /etc /run/etc; mount --bind /run/etc /etc; \
    for dir in /opt /var/lib /usr/local; do mount -t tmpfs none $dir; done; mkdir /usr/local/bin; touch /run/ready; exec sleep 1000";

/// A node with its own root directories.
pub(crate) struct Machine {
    pub(crate) host: Arc<Host>,
    log: PathBuf,
    /// The process that keeps the mounts, and the agent.
    processes: Vec<Child>,
}

impl Machine {
    pub(crate) fn new(lab: &Lab, name: &str) -> Result<Self> {
        let host = lab.host(name)?;
        let mut keeper = command::line(&format!("ip netns exec {} unshare --uts sh -c", host.label()));
        let keeper =
            keeper.args([NEW_MACHINE, name]).stdin(Stdio::null()).spawn().context("starting a machine")?;
        let log = host.folder().join("readme.log");
        let machine = Self { host: Arc::clone(&host), log, processes: vec![keeper] };
        eventually("the machine is ready", || machine.run("test -e /run/ready"))?;
        machine.run(&format!("cp {} {} .", host.agent_program().display(), host.shim_program().display()))?;
        installation::prepare(&machine)?;
        Ok(machine)
    }

    /// Returns a shell on the machine, in the folder with its copy of the programs.
    fn shell(&self, line: &str) -> std::process::Command {
        let mut shell =
            command::line(&format!("nsenter --target {} --mount --net --uts sh -ec", self.processes[0].id()));
        // The manual installs the programs there. On some systems, sudo leaves that directory out of the PATH.
        shell.arg(format!("PATH=/usr/local/bin:$PATH; cd /opt; {line}")).stdin(Stdio::null());
        shell
    }

    /// Starts an agent, which stays in the foreground.
    pub(crate) fn launch(&mut self, line: &str) -> Result<()> {
        let log = File::create(&self.log)?;
        let mut shell = self.shell(&format!("exec {line}"));
        self.processes.push(shell.stdout(log.try_clone()?).stderr(log).spawn()?);
        Ok(())
    }

    /// Starts an agent with the command that `weave invite` has `printed`. A page has `shown` it with a placeholder.
    pub(crate) fn join(&mut self, shown: &str, printed: &str) -> Result<()> {
        let start = shown.strip_suffix('…').context("the token is no placeholder")?;
        ensure!(printed.starts_with(start), "the page shows {shown}, but the command is {printed}");
        self.launch(printed)
    }

    /// Runs a shell command that must end with this exit status. Returns its output.
    pub(crate) fn run_expecting(&self, line: &str, status: i32) -> Result<String> {
        let done = command::finish(self.shell(line), "")?;
        ensure!(
            done.code == Some(status),
            "{line} on {}: {}\n{}",
            self.host.name(),
            done.output(),
            self.output()
        );
        Ok(done.stdout)
    }

    /// Returns the path at which the test finds a file of the machine.
    pub(crate) fn path(&self, absolute: &str) -> PathBuf {
        format!("/proc/{}/root{absolute}", self.processes[0].id()).into()
    }

    /// Kills the agent, and discards the machine's files.
    pub(crate) fn switch_off(&mut self) {
        while let Some(mut process) = self.processes.pop() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Returns what the agent has printed.
    fn output(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Shell for Machine {
    fn run(&self, line: &str) -> Result<String> {
        self.run_expecting(line, 0)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.switch_off();
    }
}
