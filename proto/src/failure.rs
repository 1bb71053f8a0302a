//! Why a request of the operator failed, on this node or on another.

use serde::{Deserialize, Serialize};

/// The reason why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The kind of failure, for programs.
    pub code: FailureCode,
    /// What failed, on which object, and what helps.
    pub message: String,
}

impl Failure {
    /// Creates a failure of this kind.
    pub fn new(code: FailureCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

/// The kinds of failure that clients distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureCode {
    /// The request is invalid.
    Invalid,
    /// The object is unknown.
    NotFound,
    /// Several objects have the name.
    Ambiguous,
    /// The request would do harm, and was not forced.
    Refused,
    /// The client has no permission.
    Denied,
    /// The agent is not ready for the request.
    NotReady,
    /// The request took too long. It may still succeed.
    TimedOut,
    /// No link leads to the peer, not even through other peers.
    Unreachable,
    /// The peer's version does not know the request.
    Unsupported,
    /// The peer has too many requests. Try again later.
    Busy,
    /// The agent failed, or is stopping.
    Internal,
    /// A kind of a later version.
    #[serde(other)]
    Other,
}
