//! Keeps the message of a failed `weave launch` next to the agent's socket, so that other commands can give
//! the reason.

use std::ffi::OsString;
use std::fs;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use weave_os::time::{timestamp, unix_time};
use weave_proto::local::control::SOCKET;
use weave_settings::DEFAULT_RUN_DIR;

pub(crate) const FILE: &str = "last-failure";
/// How long an ended agent may take to close its socket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the run directory if the words start an agent. The parser cannot say that, because it may refuse
/// them.
pub(crate) fn launch_dir(words: &[OsString]) -> Option<PathBuf> {
    let mut run_dir = std::env::var_os("WEAVE_RUN_DIR").filter(|dir| !dir.is_empty());
    let mut command = None;
    let mut words = words.iter().skip(1).filter_map(|word| word.to_str());
    while let Some(word) = words.next() {
        if ["--check", "--help", "-h"].contains(&word) {
            return None;
        } else if let Some(rest) = word.strip_prefix("--run-dir") {
            run_dir = Some(rest.strip_prefix('=').or_else(|| words.next())?.into());
        } else if !word.starts_with('-') {
            command.get_or_insert(word);
        }
    }

    if command != Some("launch") {
        return None;
    }
    Some(run_dir.map_or_else(|| DEFAULT_RUN_DIR.into(), PathBuf::from))
}

/// Calls `launch`, which prints only its error. Passes that on to `err`, and saves it unless another agent
/// serves the node.
pub(crate) fn keep<T>(run_dir: &Path, err: &mut dyn Write, launch: impl FnOnce(&mut dyn Write) -> T) -> T {
    // Without the file, the log still has the reason. So errors are ignored.
    let file = run_dir.join(FILE);
    let _ = fs::remove_file(&file);

    let mut printed = Vec::new();
    let result = launch(&mut printed);
    let _ = err.write_all(&printed);

    let printed = String::from_utf8_lossy(&printed);
    // The parser adds the usage after an empty line.
    let reason = printed.split("\n\n").next().unwrap_or_default().trim().trim_start_matches("weave: ");
    let _ = if has_other_agent(&run_dir.join(SOCKET)) || reason.is_empty() {
        fs::remove_file(&file)
    } else {
        let text = format!("the agent has failed at {} UTC: {reason}", timestamp(unix_time()));
        weave_files::replace_without_sync(&file, text.as_bytes(), 0o600)
    };
    result
}

/// Returns whether another agent listens. This process may still be closing its own socket, which ends the
/// first connection.
fn has_other_agent(socket: &Path) -> bool {
    let _ended = UnixStream::connect(socket).and_then(|mut first| {
        first.set_read_timeout(Some(CLOSE_TIMEOUT))?;
        first.shutdown(Shutdown::Write)?;
        first.read_to_end(&mut Vec::new())
    });
    UnixStream::connect(socket).is_ok()
}

/// Returns why the last agent with this socket has failed. `None` if it was stopped, or the next one has
/// started.
pub(crate) fn read(socket: &Path) -> Option<String> {
    fs::read_to_string(socket.with_file_name(FILE)).ok()
}
