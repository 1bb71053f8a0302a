//! Counts system calls with strace.

use std::process::Stdio;

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};
use weave_netns::Host;
use weave_netns::command;
use weave_netns::wait::eventually;

/// Counts the system calls of all threads of an agent.
pub(super) struct SyscallCounter {
    strace: std::process::Child,
}

impl SyscallCounter {
    /// Returns once strace is attached to all threads.
    pub(super) fn start(host: &Host) -> Result<Self> {
        let pid = host.pid()?;
        let arguments = ["-c", "-f", "-U", "calls,name", "-p", &pid.to_string()];
        let mut command = command::words("strace", arguments);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let strace = command.spawn().context("starting strace")?;
        let counter = Self { strace };
        eventually("strace is attached to all threads", || {
            for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
                let status = std::fs::read_to_string(thread?.path().join("status"))?;
                let tracer = status.lines().find_map(|line| line.strip_prefix("TracerPid:"));
                anyhow::ensure!(tracer.is_some_and(|pid| pid.trim() != "0"), "a thread has no tracer");
            }
            Ok(())
        })?;
        Ok(counter)
    }

    /// Returns the number of system calls.
    pub(super) fn finish(self) -> Result<f64> {
        kill_process(Pid::from_child(&self.strace), Signal::INT).context("interrupting strace")?;
        let output = self.strace.wait_with_output().context("waiting for strace")?;
        let table = String::from_utf8_lossy(&output.stderr);
        let total = table.lines().find_map(|line| line.trim().strip_suffix("total"));
        let total = total.with_context(|| format!("no total in {table}"))?;
        total.trim().parse().with_context(|| format!("{total} is not a number"))
    }
}
