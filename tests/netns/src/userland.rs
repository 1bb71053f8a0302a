//! A process and mount namespace for the programs of a node, for example a container runtime.
//!
//! A container runtime starts daemons, binds namespaces to files, mounts file systems and creates control groups. Here,
//! none of this is visible on the machine or on other nodes. `/run`, `/dev/shm` and `/var/lib` are empty folders in memory.
//! When the first process of the namespace ends, the kernel ends all others. That process waits for the end of its
//! standard input, so it also ends if the test is killed.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::agent::SYSTEM_PATH;
use crate::cgroup;
use crate::command;
use crate::host::Host;
use crate::ns::Netns;
use crate::settings::Settings;
use crate::wait::eventually;

/// The script of the first process. It reads its process id from the machine's /proc before it mounts its own, and prints
/// the id or an error. The shell also reaps orphaned processes.
const INIT: &str = "set -e
exec 2>&1
read -r pid _ < /proc/self/stat
mount -t proc proc /proc
for folder in /run /dev/shm /var/lib; do mount -t tmpfs tmpfs $folder; done
echo $pid
read -r _ || true";

/// The namespaces of a node's programs. The programs end when it is dropped.
#[derive(Debug)]
pub struct Userland {
    label: String,
    node: Arc<Netns>,
    /// `unshare`, which waits for the first process.
    parent: Child,
    init: Pid,
}

impl Userland {
    /// Creates the namespaces.
    pub fn start(host: &Host) -> Result<Self> {
        let node = host.ns()?;
        let mut command =
            command::line("unshare --fork --kill-child --pid --mount --propagation private bash -c");
        command
            .arg(INIT)
            .env_clear()
            .env("PATH", SYSTEM_PATH)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut parent = node.start(command)?;
        let mut line = String::new();
        let output = parent.stdout.take().context("unshare has no standard output")?;
        BufReader::new(output).read_line(&mut line).context("reading from the first process")?;
        let init = line.trim().parse().ok().and_then(Pid::from_raw);
        let init = init.with_context(|| format!("the first process of {} printed {line:?}", host.name()))?;
        Ok(Self { label: host.label(), node, parent, init })
    }

    /// Returns a command that runs an installed program inside the namespaces.
    pub fn command(&self, program: &str) -> Result<Command> {
        let mut folders = SYSTEM_PATH.split(':').map(PathBuf::from);
        ensure!(
            folders.any(|folder| folder.join(program).is_file()),
            "{program} is missing: run `make tools`"
        );
        let target = self.init.as_raw_nonzero();
        let mut command =
            command::line(&format!("nsenter --target {target} --mount --pid --net -- {program}"));
        command.env_clear().env("PATH", SYSTEM_PATH).env("HOME", "/root");
        Ok(command)
    }

    /// Runs a program inside the namespaces, and returns its output.
    pub fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let mut command = self.command(program)?;
        command.args(arguments);
        command::succeed(command, "")
    }

    /// Replaces the machine's `/usr` by the one that `fetch-NAME.sh` has downloaded from a Debian suite, for all programs that start later.
    pub fn replace_usr(&self, name: &str, suite: &str) -> Result<()> {
        let usr = Settings::read()?.cache.join(format!("weave-{name}-{suite}/root/usr"));
        ensure!(usr.is_dir(), "{} is missing: run tests/netns/fetch-{name}.sh", usr.display());
        self.run("mount", &["--bind", &usr.display().to_string(), "/usr"]).map(drop)
    }

    /// Converts a path inside the mount namespace to one that the machine can open. Resolves symbolic links first, because
    /// absolute ones would leave the namespace.
    pub fn machine_path(&self, path: &str) -> Result<PathBuf> {
        let real = self.run("realpath", &[path])?;
        Ok(PathBuf::from(format!("/proc/{}/root{}", self.init.as_raw_nonzero(), real.trim())))
    }

    /// Returns the node's network namespace.
    pub fn node(&self) -> &Netns {
        &self.node
    }

    /// Returns the control group for containers.
    pub fn cgroup(&self) -> String {
        format!("/{}", self.label)
    }
}

impl Drop for Userland {
    fn drop(&mut self) {
        // The parent ends after the kernel has ended all processes of the namespace.
        let _ = kill_process(self.init, Signal::KILL);
        let _ = self.parent.wait();
        let _ = eventually("the control groups are empty", || {
            cgroup::starting_with(&self.label).iter().try_for_each(|group| Ok(cgroup::remove(group)?))
        });
    }
}
