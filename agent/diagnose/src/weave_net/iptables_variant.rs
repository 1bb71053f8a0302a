//! Runs `iptables-save` and `iptables-restore` of both variants of iptables.

use std::fmt;
use std::io::{self, Write as _};
use std::process::{Command, Stdio};

/// How many seconds `iptables-restore` waits for another program's lock on the tables.
const LOCK_TIMEOUT_SECONDS: &str = "5";

/// The kernel interface that holds the rules of iptables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IptablesVariant {
    Nft,
    Legacy,
}

impl IptablesVariant {
    /// Returns the variants that may have rules. `iptables-legacy` must not run unless it has tables already,
    /// because it would create them.
    pub(super) fn in_use() -> io::Result<&'static [Self]> {
        match std::fs::read_to_string("/proc/thread-self/net/ip_tables_names") {
            Ok(legacy_tables) if legacy_tables.trim().is_empty() => Ok(&[Self::Nft]),
            Ok(_) => Ok(&[Self::Nft, Self::Legacy]),
            // The module ip_tables is not loaded.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(&[Self::Nft]),
            // `iptables-legacy-save` reads the same file, so it could list no rules either.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(&[Self::Nft]),
            Err(error) => Err(error),
        }
    }

    /// Returns the output of `iptables-save`. Empty if the program is not installed: many nodes have no
    /// iptables, and their other leftovers must still be found.
    pub(super) fn save(self) -> io::Result<String> {
        let output = match Command::new(format!("{self}-save")).stdin(Stdio::null()).output() {
            Ok(output) => output,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
            Err(error) => return Err(error),
        };
        if !output.status.success() {
            return Err(self.error(&output.stderr));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Passes `script` to `iptables-restore`. Rules that the script does not name stay.
    pub(super) fn restore(self, script: &str) -> io::Result<()> {
        let mut child = Command::new(format!("{self}-restore"))
            .args(["--noflush", "-w", LOCK_TIMEOUT_SECONDS])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let written = match child.stdin.take() {
            Some(mut input) => input.write_all(script.as_bytes()),
            None => Err(io::ErrorKind::BrokenPipe.into()),
        };

        // The write fails if the program ends early. Its own message then says why.
        let output = child.wait_with_output()?;
        if output.status.success() { written } else { Err(self.error(&output.stderr)) }
    }

    fn error(self, stderr: &[u8]) -> io::Error {
        io::Error::other(format!("{self}: {}", String::from_utf8_lossy(stderr).trim_end()))
    }
}

/// Writes the name of the variant's program.
impl fmt::Display for IptablesVariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nft => "iptables-nft",
            Self::Legacy => "iptables-legacy",
        })
    }
}
