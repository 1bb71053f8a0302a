//! Asks a CNI plugin which versions of the specification it supports.

use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// The CNI version that all current runtimes and plugins support.
pub(super) const VERSION: &str = "1.0.0";

/// The CNI version with GC and STATUS. A runtime uses it only if all plugins of the chain support it.
pub(super) const NEWEST_VERSION: &str = "1.1.0";

/// Time between two checks whether that plugin has exited. It usually needs a few milliseconds.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The input of the verb VERSION.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct VersionRequest {
    cni_version: &'static str,
}

/// The output of the verb VERSION.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VersionResponse {
    #[serde(default)]
    supported_versions: Vec<String>,
}

/// Calls a plugin with VERSION, and returns the versions that it supports. Ends the plugin after `timeout`.
pub(super) fn query_versions(plugin: &Path, timeout: Duration) -> io::Result<Vec<String>> {
    let request = serde_json::to_vec(&VersionRequest { cni_version: VERSION })?;
    let mut process = Command::new(plugin)
        .env_clear()
        .env("CNI_COMMAND", "VERSION")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    if let Err(error) = send_and_wait(&mut process, &request, timeout) {
        if let Err(error) = kill_and_reap(process) {
            tracing::debug!(plugin = %plugin.display(), %error, "cannot end a CNI plugin");
        }
        return Err(error);
    }

    let output = process.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!("it has ended with {}", output.status)));
    }
    let response: VersionResponse = serde_json::from_slice(&output.stdout)?;
    Ok(response.supported_versions)
}

/// Writes the plugin's input, and waits until it has exited, for at most `timeout`.
fn send_and_wait(process: &mut Child, request: &[u8], timeout: Duration) -> io::Result<()> {
    if let Some(mut input) = process.stdin.take() {
        match input.write_all(request) {
            Ok(()) => {}
            // A plugin may answer and exit without reading its input.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
            Err(error) => return Err(error),
        }
    }

    let deadline = Instant::now() + timeout;
    while process.try_wait()?.is_none() {
        if Instant::now() >= deadline {
            return Err(ErrorKind::TimedOut.into());
        }
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    Ok(())
}

fn kill_and_reap(mut process: Child) -> io::Result<()> {
    process.kill()?;
    process.wait()?;
    Ok(())
}
