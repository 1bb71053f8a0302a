//! Running programs, with their command line and output in the error if they fail.

use std::ffi::OsStr;
use std::io::Write as _;
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

/// The result of a program that has ended.
#[derive(Debug, Clone)]
pub struct Finished {
    /// The exit code. `None` if a signal ended the program.
    pub code: Option<i32>,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

impl Finished {
    /// Returns whether the exit code is zero.
    pub const fn success(&self) -> bool {
        matches!(self.code, Some(0))
    }

    /// Returns standard output followed by standard error.
    pub fn output(&self) -> String {
        format!("{}{}", self.stdout, self.stderr).trim().to_owned()
    }
}

impl From<Output> for Finished {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }
}

/// A running program. It is killed when this guard is dropped.
#[derive(Debug)]
pub struct ChildGuard(pub Child);

impl ChildGuard {
    /// Sends SIGINT and waits until the program has ended.
    pub fn interrupt(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.0), Signal::INT).context("sending SIGINT")?;
        self.0.wait().context("waiting for an interrupted program").map(drop)
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a command with these arguments.
pub fn words<S: AsRef<OsStr>>(program: impl AsRef<OsStr>, args: impl IntoIterator<Item = S>) -> Command {
    let mut command = Command::new(program);
    command.args(args);
    command
}

/// Returns the command of a line, which is split at white space. Quotes have no meaning.
pub fn line(text: &str) -> Command {
    let mut parts = text.split_whitespace();
    words(parts.next().unwrap_or_default(), parts)
}

/// Runs a command with `input` on its standard input. Succeeds whatever the exit code.
pub fn finish(mut command: Command, input: &str) -> Result<Finished> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("starting {}", command_line(&command)))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A program that ends early causes EPIPE here. Its output explains more.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output =
        child.wait_with_output().with_context(|| format!("waiting for {}", command_line(&command)))?;
    Ok(output.into())
}

/// Runs a command with `input` on its standard input, and returns its standard output.
///
/// # Errors
/// Returns an error if the exit code is not zero.
pub fn succeed(command: Command, input: &str) -> Result<String> {
    let line = command_line(&command);
    let finished = finish(command, input)?;
    let shown_input = if input.is_empty() { String::new() } else { format!("\ninput:\n{input}") };
    ensure!(finished.success(), "{line} failed ({:?}): {}{shown_input}", finished.code, finished.output());
    Ok(finished.stdout)
}

fn command_line(command: &Command) -> String {
    let words: Vec<_> = std::iter::once(command.get_program()).chain(command.get_args()).collect();
    words.iter().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}
