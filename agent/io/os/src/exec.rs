//! Replaces this process with another run of the binary `weave`.
//!
//! The process keeps its ID, its terminal and its unit, and releases all ports, devices and locks.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

/// The binary, the arguments and the environment of the next run. It inherits this process's variables.
#[derive(Debug)]
pub struct NextRun(Command);

impl NextRun {
    /// Runs the same binary as this process, even if an upgrade has replaced its file. `words` are the whole
    /// command line, beginning with the program's name.
    pub fn running_binary(words: impl IntoIterator<Item = OsString>) -> Self {
        let mut words = words.into_iter();
        let mut command = Command::new("/proc/self/exe");
        command.arg0(words.next().unwrap_or_default()).args(words);
        Self(command)
    }

    /// Runs the binary that is now at `path`, with this process's arguments.
    pub fn installed_binary(path: &Path) -> Self {
        let mut command = Command::new(path);
        command.args(std::env::args_os().skip(1));
        Self(command)
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn with_variable(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.0.env(name, value);
        self
    }

    /// Removes an environment variable.
    #[must_use]
    pub fn without_variable(mut self, name: &str) -> Self {
        self.0.env_remove(name);
        self
    }

    /// Calls execve(2). Returns only if that fails.
    pub fn exec(mut self) -> io::Error {
        self.0.exec()
    }
}
