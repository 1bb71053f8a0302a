//! Runs `resolvectl` and `systemctl`.

use std::io::{self, Read as _};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::error::ProgramError;

/// How long a program may take. It waits for a service that may hang.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the program is checked for its end.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs a program. If it fails, the error has the command and its standard error output.
///
/// That output is read after the exit, so it must fit into a pipe. A timeout or cancellation kills the
/// program.
pub(super) async fn run(program: &str, arguments: &[&str]) -> Result<(), ProgramError> {
    try_run(program, arguments)
        .await
        .map_err(|error| ProgramError { command: format!("{program} {}", arguments.join(" ")), error })
}

async fn try_run(program: &str, arguments: &[&str]) -> io::Result<()> {
    let mut process = Process::spawn(program, arguments)?;
    let status = timeout(PROGRAM_TIMEOUT, process.wait()).await??;
    if status.success() {
        return Ok(());
    }
    let message = process.read_stderr()?;
    Err(io::Error::other(if message.is_empty() { status.to_string() } else { message }))
}

/// A child process that is killed and reaped when it is dropped.
struct Process(Child);

impl Process {
    fn spawn(program: &str, arguments: &[&str]) -> io::Result<Self> {
        Command::new(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .map(Self)
    }

    /// Polls for the exit, because the agent is built without tokio's feature `process`.
    async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.0.try_wait()? {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the standard error output as one line. Blocks until the process has closed it.
    fn read_stderr(&mut self) -> io::Result<String> {
        let mut output = Vec::new();
        if let Some(stderr) = &mut self.0.stderr {
            stderr.read_to_end(&mut output)?;
        }
        Ok(String::from_utf8_lossy(&output).trim().replace('\n', " "))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Both calls do nothing if the process has been reaped.
        let reaped = self.0.kill().and_then(|()| self.0.wait());
        if let Err(error) = reaped {
            tracing::debug!(pid = self.0.id(), %error, "cannot end a child process");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn dropped_process_is_killed_and_reaped() {
        let process = Process::spawn("sleep", &["600"]).unwrap();
        let entry = PathBuf::from(format!("/proc/{}", process.0.id()));
        assert!(entry.exists());
        drop(process);
        assert!(!entry.exists());
    }

    #[tokio::test]
    async fn failure_has_the_output_or_else_the_status() {
        for (script, expected) in [("echo a >&2; echo b >&2; exit 1", "a b"), ("exit 3", "exit status: 3")] {
            assert_eq!(run("sh", &["-c", script]).await.unwrap_err().error.to_string(), expected);
        }
    }
}
