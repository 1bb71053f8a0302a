//! Errors of the store. Those that concern the file name it, and say what the operator can do.
//!
//! The advice follows the cause, so the cause is part of each message instead of being its `source`.

use std::fmt;
use std::path::{Path, PathBuf};

use weave_state_files::identity::IdentityError;

/// An error of redb, of the file system or of a row, or a check of the store that has failed.
type Cause = Box<dyn std::error::Error + Send + Sync>;

/// The parts of the store's format. Each has its own version numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormatLayer {
    /// The formats of the rows.
    Schema,
    /// redb's file format.
    File,
}

impl fmt::Display for FormatLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Schema => "schema",
            Self::File => "file format",
        })
    }
}

/// Why the store cannot be opened, or a change cannot be saved.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "cannot use the store {path}: {error}; the data directory must be one that this user may write to (the agent \
         runs as root), or choose another one with --data-dir"
    )]
    Unusable { path: PathBuf, error: std::io::Error },
    /// Another process has the lock on the directory.
    #[error(
        "the store {path} is in use by another process: a weave agent is already running with this data directory; \
         stop it, or choose another one with --data-dir"
    )]
    InUse { path: PathBuf },
    /// The open file was deleted or replaced, so a restart would not find its changes.
    #[error(
        "the store {path} was deleted or replaced while the agent runs, so no change can be saved: stop the agent, \
         restore the data directory from a copy, or start again without it: this node then joins as a new peer, and \
         `weave rmpeer` on another node frees the addresses of the old one (in Kubernetes, the agents do that \
         themselves)"
    )]
    Gone { path: PathBuf },
    #[error(
        "the store {path} was written by a later version of weave ({layer} {found}, this version supports up to \
         {supported}): run that version or a later one; nothing was changed"
    )]
    TooNew { path: PathBuf, layer: FormatLayer, found: u32, supported: u32 },
    #[error(
        "the store {path} is damaged: {reason}. Nothing was changed. Restore the file from a copy, or move it away \
         and start again: this node then joins as a new peer, and `weave rmpeer` on another node frees the \
         addresses of the old one (in Kubernetes, the agents do that themselves)"
    )]
    Damaged { path: PathBuf, reason: Cause },
    #[error(
        "cannot write to the store {path}: {reason}; its content is unharmed: free space on that disk or look \
         at the kernel's log for its errors"
    )]
    Commit { path: PathBuf, reason: Cause },
    #[error("cannot encode a row of the table {table} for the store: {reason}")]
    Unencodable { table: &'static str, reason: serde_json::Error },
    /// The identity in the store is malformed, or no new one can be generated.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

impl StoreError {
    pub(super) fn damaged(path: &Path, reason: impl Into<Cause>) -> Self {
        Self::Damaged { path: path.to_owned(), reason: reason.into() }
    }

    pub(super) fn commit(path: &Path, reason: impl Into<Cause>) -> Self {
        Self::Commit { path: path.to_owned(), reason: reason.into() }
    }

    pub(super) fn unusable(path: &Path, error: std::io::Error) -> Self {
        Self::Unusable { path: path.to_owned(), error }
    }
}
