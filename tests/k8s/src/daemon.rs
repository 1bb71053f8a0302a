//! A program that runs in a node's userland until it is stopped.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use weave_netns::userland::Userland;
use weave_netns::wait::until;

/// Number of log lines in an error message.
const LOG_LINES: usize = 25;

/// A running program. `outer` is the process outside of the userland that waits for it.
#[derive(Debug)]
pub(crate) struct Daemon {
    name: &'static str,
    log: PathBuf,
    outer: Child,
}

impl Daemon {
    /// Starts `program` in the userland, which may have other files than the machine. Its output is appended to `NAME.log` in `folder`.
    pub(crate) fn start(
        userland: &Userland,
        folder: &Path,
        name: &'static str,
        program: &str,
        arguments: &[String],
    ) -> Result<Self> {
        let log = folder.join(format!("{name}.log"));
        let output = OpenOptions::new().create(true).append(true).open(&log).context("opening a log")?;
        // The program replaces the shell and keeps its process id, which [`Self::signal`] reads inside of the userland.
        let mut command = userland.command("bash")?;
        command
            .args(["-c", "echo $$ > /run/$0.pid && exec \"$@\"", name])
            .arg(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output);
        let outer = command.spawn().with_context(|| format!("starting {name}"))?;
        Ok(Self { name, log, outer })
    }

    /// Returns an error with the end of the log if the program has ended.
    pub(crate) fn ensure_running(&mut self) -> Result<()> {
        let ended = self.outer.try_wait().context("checking a daemon")?;
        ensure!(ended.is_none(), "{} has ended: {}", self.name, self.tail());
        Ok(())
    }

    /// Sends `signal`, such as `TERM`, and waits until the program has ended.
    pub(crate) fn stop(&mut self, userland: &Userland, signal: &str) -> Result<()> {
        self.signal(userland, signal)?;
        until(&format!("{} has an exit status", self.name), || Ok(self.outer.try_wait()?), Option::is_some)
            .map(drop)
    }

    pub(crate) fn signal(&self, userland: &Userland, signal: &str) -> Result<()> {
        userland.run("bash", &["-c", "kill -s $1 $(cat /run/$0.pid)", self.name, signal]).map(drop)
    }

    /// Continues the program and the outer process after `STOP`.
    pub(crate) fn resume(&self, userland: &Userland) {
        let outer = i32::try_from(self.outer.id()).ok().and_then(Pid::from_raw);
        let _ = outer.map(|outer| kill_process(outer, Signal::CONT));
        let _ = self.signal(userland, "CONT");
    }

    /// Returns the end of the log.
    pub(crate) fn tail(&self) -> String {
        let log = std::fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<_> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.outer.kill();
        let _ = self.outer.wait();
    }
}
