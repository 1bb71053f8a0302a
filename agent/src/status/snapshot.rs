//! The status that the event loop publishes, and requests for the complete one.
//!
//! In a large mesh, the published status is *brief*: it lists no peers and no targets, and may be some seconds old. The agent's own
//! tasks need no more. Answers to the operator and to other peers use [`complete_status`].

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use weave_base::time::unix_time;
use weave_proto::local::status::{Problem, ProblemKind, Status};

/// The longest wait for a complete status. A stalled disk can stop the event loop, and the operator then needs an answer most.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(8);

/// Receives the newest published status.
pub(crate) type StatusReceiver = watch::Receiver<StatusSnapshot>;

/// Returns a complete status to the caller that has asked for it.
pub(crate) type StatusRequest = oneshot::Sender<Arc<Status>>;

/// A published status. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct StatusSnapshot {
    status: Arc<Status>,
    /// Where to ask for the complete status. `None` if this one is complete.
    requests: Option<mpsc::Sender<StatusRequest>>,
}

impl StatusSnapshot {
    /// Creates the snapshot of a brief status.
    pub(crate) fn brief(status: Status, requests: mpsc::Sender<StatusRequest>) -> Self {
        Self { status: Arc::new(status), requests: Some(requests) }
    }

    /// Returns the status for a change. This copies it only if a reader still uses it.
    pub(crate) fn make_mut(&mut self) -> &mut Status {
        Arc::make_mut(&mut self.status)
    }
}

impl From<Status> for StatusSnapshot {
    fn from(status: Status) -> Self {
        Self { status: Arc::new(status), requests: None }
    }
}

impl Deref for StatusSnapshot {
    type Target = Status;

    fn deref(&self) -> &Status {
        &self.status
    }
}

/// Returns the current status with all peers. If the event loop does not answer, returns the brief one with a warning.
pub(crate) async fn complete_status(receiver: &StatusReceiver) -> Arc<Status> {
    let StatusSnapshot { mut status, requests } = receiver.borrow().clone();
    let Some(requests) = requests else { return status };
    let ask = async {
        let (request, answer) = oneshot::channel();
        requests.send(request).await.ok()?;
        answer.await.ok()
    };
    if let Ok(Some(complete)) = tokio::time::timeout(COMPLETE_TIMEOUT, ask).await {
        return complete;
    }
    let summary = "the agent is overloaded or stopping, so this status is old and lists no peers".to_owned();
    let (brief, kind) = (Arc::make_mut(&mut status), ProblemKind::Warning);
    brief.warnings.push(summary.clone());
    let severity = kind.severity();
    brief.problems.push(Problem { kind, severity, since: unix_time(), summary, detail: None, remedy: None });
    status
}
