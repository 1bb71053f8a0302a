//! Errors of requests to the API server, with the fix that the operator can make.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use kube::client::AuthError;
use kube::core::Status;
use kube::runtime::watcher;

use super::backoff::ApiBackoff;

/// Maximum Retry-After that is accepted, so that a wrong header does not stop the agent.
pub(super) const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);

/// A request that has failed.
#[derive(Debug, Clone)]
pub(crate) struct ApiError {
    pub(crate) kind: ApiErrorKind,
    /// Completes the sentence "cannot …".
    action: String,
    /// Shared, because a watcher passes its last error to several tasks.
    cause: Arc<Cause>,
}

/// The causes that callers distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApiErrorKind {
    NotFound,
    /// Another client has changed the object.
    Conflict,
    /// The API server has forgotten the requested version.
    Gone,
    /// The API server refuses the token (401), or the account lacks the permission (403).
    Forbidden,
    /// The connection has failed, or the response is overdue.
    Unreachable,
    /// The client cannot use its token.
    Credentials,
    /// Any other failure in the client. Usually it cannot encode the request, or decode the response.
    Malformed,
    /// Another HTTP status, or a list that takes too long.
    Other,
}

impl ApiError {
    /// Returns the error for a failure that the client reports. `action` completes the sentence "cannot …".
    pub(crate) fn from_client(action: &str, error: kube::Error) -> Self {
        Self::new(action, error.into())
    }

    pub(crate) fn from_watcher(action: &str, error: watcher::Error) -> Self {
        use watcher::Error;
        let cause = match error {
            Error::InitialListFailed(error) | Error::WatchStartFailed(error) | Error::WatchFailed(error) => {
                error.into()
            }
            Error::WatchError(status) => Cause::Status(status),
            Error::NoResourceVersion => Cause::NoResourceVersion,
        };
        Self::new(action, cause)
    }

    /// Returns the error for a request that has no response after `duration`.
    pub(super) fn timeout(action: &str, duration: Duration) -> Self {
        Self::new(action, Cause::Timeout(duration))
    }

    /// Returns the error for a list that is not complete after `duration`.
    pub(crate) fn slow_list(action: &str, duration: Duration) -> Self {
        Self::new(action, Cause::SlowList(duration))
    }

    fn new(action: &str, cause: Cause) -> Self {
        Self { kind: cause.kind(), action: action.to_owned(), cause: Arc::new(cause) }
    }

    /// Records this failure in `backoff`. Returns the delay before the next attempt: what the API server asks
    /// for, and a random time that grows with each failure.
    pub(crate) fn retry_delay(&self, backoff: &mut ApiBackoff) -> Duration {
        self.retry_after() + backoff.record_failure()
    }

    /// Returns how long the API server asks clients to wait.
    pub(super) fn retry_after(&self) -> Duration {
        let Cause::Status(status) = &*self.cause else { return Duration::ZERO };
        let seconds = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
        Duration::from_secs(seconds.into()).min(MAX_RETRY_AFTER)
    }
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {}: {}", self.action, self.cause)?;
        match self.cause.advice() {
            Some(advice) => write!(f, "; {advice}"),
            None => Ok(()),
        }
    }
}

/// The text contains all causes. A `source` would repeat them.
impl std::error::Error for ApiError {}

/// Errors are equal if they have the same effect and text. So a watcher reports a repeated failure only once.
impl PartialEq for ApiError {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind
            && self.retry_after() == other.retry_after()
            && self.to_string() == other.to_string()
    }
}

impl Eq for ApiError {}

#[derive(Debug, thiserror::Error)]
enum Cause {
    /// The API server has responded with an error.
    #[error("{} ({})", .0.message, .0.code)]
    Status(Box<Status>),
    #[error("{}", with_sources(.0))]
    Connection(kube::Error),
    #[error("{}", with_sources(.0))]
    Credentials(kube::Error),
    #[error("{}", with_sources(.0))]
    Malformed(kube::Error),
    #[error("the response has no resourceVersion")]
    NoResourceVersion,
    #[error("the API server did not answer within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("the list is incomplete after {} s", .0.as_secs())]
    SlowList(Duration),
}

impl Cause {
    fn kind(&self) -> ApiErrorKind {
        match self {
            Self::Status(status) => match StatusCode::from_u16(status.code) {
                Ok(StatusCode::NOT_FOUND) => ApiErrorKind::NotFound,
                Ok(StatusCode::CONFLICT) => ApiErrorKind::Conflict,
                Ok(StatusCode::GONE) => ApiErrorKind::Gone,
                Ok(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => ApiErrorKind::Forbidden,
                _ => ApiErrorKind::Other,
            },
            Self::Connection(_) | Self::Timeout(_) => ApiErrorKind::Unreachable,
            Self::Credentials(_) => ApiErrorKind::Credentials,
            Self::Malformed(_) | Self::NoResourceVersion => ApiErrorKind::Malformed,
            Self::SlowList(_) => ApiErrorKind::Other,
        }
    }

    fn advice(&self) -> Option<&'static str> {
        match self {
            // With 401, the API server refuses the token itself, so no role helps.
            Self::Status(status) if status.code == StatusCode::FORBIDDEN => Some(
                "apply the ClusterRole and Role again, from the Helm chart or manifest that installed this agent",
            ),
            Self::Connection(_) | Self::Timeout(_) => Some(
                "if kube-proxy does not run yet, set KUBERNETES_SERVICE_HOST and _PORT of the DaemonSet to the \
                 API server's own address",
            ),
            Self::Credentials(_) => Some("check the token of the service account"),
            Self::Status(_) | Self::Malformed(_) | Self::NoResourceVersion | Self::SlowList(_) => None,
        }
    }
}

impl From<kube::Error> for Cause {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the variants depend on the features of kube")]
    fn from(error: kube::Error) -> Self {
        use kube::Error;
        match error {
            Error::Api(status) => Self::Status(status),
            Error::Auth(_) => Self::Credentials(error),
            // The token is added by a layer of the client's service.
            Error::Service(ref cause) if cause.is::<AuthError>() => Self::Credentials(error),
            Error::Service(_) | Error::HyperError(_) | Error::ReadEvents(_) => Self::Connection(error),
            _ => Self::Malformed(error),
        }
    }
}

/// Returns the text of an error, followed by those of its causes that it does not contain yet.
pub(super) fn with_sources(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        let cause = error.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
        source = error.source();
    }
    text
}
