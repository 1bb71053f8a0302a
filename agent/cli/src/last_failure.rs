//! Keeps the message of a failed `weave launch` next to the agent's socket, so that other commands can give
//! the reason.

use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind, Read, Write};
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
        } else if word == "--run-dir" {
            run_dir = Some(words.next()?.into());
        } else if let Some(dir) = word.strip_prefix("--run-dir=") {
            run_dir = Some(dir.into());
        } else if !word.starts_with('-') {
            command.get_or_insert(word);
        }
    }

    if command != Some("launch") {
        return None;
    }
    Some(run_dir.map_or_else(|| DEFAULT_RUN_DIR.into(), PathBuf::from))
}

/// Removes the saved error. If that fails, prints a note on `err`.
pub(crate) fn clear(run_dir: &Path, err: &mut dyn Write) {
    let file = run_dir.join(FILE);
    report_file_error(fs::remove_file(&file), &file, err);
}

/// Records the end of a launch. Saves the `message` of its error, unless another agent serves the node.
///
/// Returns the text if it was saved. If the file cannot be updated, prints a note on `err`.
pub(crate) fn record(run_dir: &Path, message: Option<&str>, err: &mut dyn Write) -> Option<String> {
    let is_served = has_other_agent(&run_dir.join(SOCKET));
    match message {
        Some(message) if !is_served => save(first_paragraph(message), &run_dir.join(FILE), err),
        Some(_) | None => {
            // Another launch may have written the file in the meantime.
            clear(run_dir, err);
            None
        }
    }
}

/// Shortens a message, so that other commands can quote it within their own.
fn first_paragraph(message: &str) -> &str {
    message.split_once("\n\n").map_or(message, |(first, _rest)| first).trim()
}

fn save(reason: &str, file: &Path, err: &mut dyn Write) -> Option<String> {
    let text = format!("the agent has failed at {} UTC: {reason}", timestamp(unix_time()));
    let result = weave_files::replace_without_sync(file, text.as_bytes(), 0o600);
    let saved = result.is_ok().then_some(text);
    report_file_error(result, file, err);
    saved
}

fn report_file_error(result: io::Result<()>, file: &Path, err: &mut dyn Write) {
    if let Err(error) = result
        && !is_expected(&error)
    {
        print(&format!("note: cannot update {}: {error}\n", file.display()), err);
    }
}

/// Returns whether an error needs no report: the file is missing, or this user has no usable run directory.
fn is_expected(error: &io::Error) -> bool {
    use ErrorKind::{NotADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem};
    matches!(error.kind(), NotFound | NotADirectory | PermissionDenied | ReadOnlyFilesystem)
}

fn print(text: &str, err: &mut dyn Write) {
    // A failure of standard error cannot be reported anywhere.
    let _ = err.write_all(text.as_bytes());
}

/// Returns whether another agent listens at the socket.
///
/// This process may still be closing its own listener. So a first connection only waits for that, and a second
/// one decides.
fn has_other_agent(socket: &Path) -> bool {
    // A refusal, a reset and a timeout end the wait as well as a clean close does.
    let _ = wait_for_close(socket);
    UnixStream::connect(socket).is_ok()
}

/// Connects without sending a request, and waits until the other side closes the connection.
fn wait_for_close(socket: &Path) -> io::Result<()> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(CLOSE_TIMEOUT))?;
    stream.shutdown(Shutdown::Write)?;
    stream.read_to_end(&mut Vec::new())?;
    Ok(())
}

/// Returns why the last agent with this socket has failed. `None` if it was stopped, if the next one has
/// started, or if this user may not read the file.
pub(crate) fn read(socket: &Path) -> Option<String> {
    let file = socket.with_file_name(FILE);
    match fs::read_to_string(&file) {
        Ok(reason) => Some(reason),
        Err(error) if is_expected(&error) => None,
        Err(error) => Some(format!("cannot read the agent's last error in {}: {error}", file.display())),
    }
}
