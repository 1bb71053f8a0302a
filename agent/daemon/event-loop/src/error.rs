//! The errors of requests to the event loop.

use weave_ipam::RequestError;
use weave_proto::local::control::{Failure, FailureCode};

/// Why the event loop has not carried out a request.
#[derive(Debug, thiserror::Error)]
pub enum EventLoopError {
    #[error(transparent)]
    Refused(#[from] RequestError),
    /// The change cannot be written to the disk, so a restart would forget it.
    #[error("{0}")]
    NotStored(String),
    #[error("the agent is stopping: try again when it runs")]
    Stopping,
}

/// Returns the failure for an error that the caller cannot correct.
pub fn internal(error: impl ToString) -> Failure {
    Failure::new(FailureCode::Internal, error.to_string())
}
