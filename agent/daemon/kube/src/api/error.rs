//! Errors of requests to the API server, with the fix that the operator can make.

use std::time::Duration;

use http::StatusCode;
use kube::runtime::watcher;
use weave_settings::advice::Deployment;

use super::backoff::ApiBackoff;

/// Maximum Retry-After that is accepted, so that a wrong header does not stop the agent.
pub(super) const MAX_RETRY_AFTER: Duration = Duration::from_secs(300);

/// A request that has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct ApiError {
    pub(crate) kind: ApiErrorKind,
    /// How long the API server asks clients to wait.
    pub(super) retry_after: Duration,
    message: String,
}

/// The causes that callers distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApiErrorKind {
    NotFound,
    /// Another client has changed the object.
    Conflict,
    /// The API server has forgotten the requested version.
    Gone,
    Forbidden,
    Unreachable,
    Other,
}

impl ApiError {
    /// `action` completes the sentence "cannot …".
    pub(super) fn new(action: &str, error: &kube::Error) -> Self {
        let kube::Error::Api(status) = error else { return Self::unreachable(action, &with_sources(error)) };
        let kind = match StatusCode::from_u16(status.code) {
            Ok(StatusCode::NOT_FOUND) => ApiErrorKind::NotFound,
            Ok(StatusCode::CONFLICT) => ApiErrorKind::Conflict,
            Ok(StatusCode::GONE) => ApiErrorKind::Gone,
            Ok(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => ApiErrorKind::Forbidden,
            _ => ApiErrorKind::Other,
        };

        // With 401, the API server refuses the token itself, so no role helps.
        let remedy = if status.code == StatusCode::FORBIDDEN {
            format!("; apply the ClusterRole and Role of {} again", Deployment::of_this_node().manifest())
        } else {
            String::new()
        };
        let seconds = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
        Self {
            kind,
            retry_after: Duration::from_secs(seconds.into()).min(MAX_RETRY_AFTER),
            message: format!("cannot {action}: {} ({}){remedy}", status.message, status.code),
        }
    }

    pub(super) fn unreachable(action: &str, cause: &str) -> Self {
        let message = format!(
            "cannot {action}: {cause}; if kube-proxy does not run yet, set KUBERNETES_SERVICE_HOST and _PORT of the \
             DaemonSet to the API server's own address"
        );
        Self { kind: ApiErrorKind::Unreachable, retry_after: Duration::ZERO, message }
    }

    /// Returns the error for a list that is not complete after `duration`.
    pub(crate) fn slow_list(action: &str, duration: Duration) -> Self {
        let message = format!("cannot {action}: the list is incomplete after {} s", duration.as_secs());
        Self { kind: ApiErrorKind::Other, retry_after: Duration::ZERO, message }
    }

    /// Returns the delay before the next attempt: what the API server asks for, and a random time that grows
    /// with each failure.
    pub(crate) fn retry_delay(&self, backoff: &mut ApiBackoff) -> Duration {
        self.retry_after + backoff.next_delay()
    }

    pub(crate) fn from_watcher(action: &str, error: watcher::Error) -> Self {
        use watcher::Error;
        match error {
            Error::InitialListFailed(error) | Error::WatchStartFailed(error) | Error::WatchFailed(error) => {
                Self::new(action, &error)
            }
            Error::WatchError(status) => Self::new(action, &kube::Error::Api(status)),
            Error::NoResourceVersion => Self::unreachable(action, &error.to_string()),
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
