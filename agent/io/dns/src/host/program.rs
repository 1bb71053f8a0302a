//! Runs `resolvectl` and `systemctl`.

use std::io;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::error::ProgramError;

/// How long a program may take. It waits for a service that may hang.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the program is checked for its end.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs a program. If it fails, the error has the command and its standard error output.
///
/// That output is read after the exit, so it must fit into a pipe. Cancellation leaves the program running.
pub(super) async fn run(program: &str, arguments: &[&str]) -> Result<(), ProgramError> {
    try_run(program, arguments)
        .await
        .map_err(|error| ProgramError { command: format!("{program} {}", arguments.join(" ")), error })
}

async fn try_run(program: &str, arguments: &[&str]) -> io::Result<()> {
    let mut process = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;

    let start = Instant::now();
    while process.try_wait()?.is_none() {
        if start.elapsed() > PROGRAM_TIMEOUT {
            process.kill()?;
            process.wait()?;
            return Err(io::ErrorKind::TimedOut.into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let output = process.wait_with_output()?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr).trim().replace('\n', " ");
    Err(io::Error::other(if message.is_empty() { output.status.to_string() } else { message }))
}
