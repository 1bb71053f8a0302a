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

impl From<EventLoopError> for Failure {
    fn from(error: EventLoopError) -> Self {
        let code = match &error {
            EventLoopError::NotStored(_) | EventLoopError::Stopping => FailureCode::Internal,
            EventLoopError::Refused(
                RequestError::NotReady { .. }
                | RequestError::NoSpace { .. }
                | RequestError::DuplicateIdentity(_),
            ) => FailureCode::NotReady,
            EventLoopError::Refused(RequestError::TimedOut { .. }) => FailureCode::TimedOut,
            EventLoopError::Refused(RequestError::OwnsNothing(_)) => FailureCode::NotFound,
            EventLoopError::Refused(_) => FailureCode::Refused,
        };
        Self::new(code, error.to_string())
    }
}

/// Returns the failure for an error that the caller cannot correct.
pub fn internal(error: impl ToString) -> Failure {
    Failure::new(FailureCode::Internal, error.to_string())
}
