//! The status that the event loop publishes, and requests for the complete one.
//!
//! In a large mesh, the published status is *brief*: it lists no peers and no targets, and may be some seconds old. The agent's own
//! tasks need no more. Answers to the operator and to other peers use [`complete_status`].

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use weave_os::time::unix_time;
use weave_proto::local::status::{AllocationStatus, Status};
use weave_reporting::notes::ProblemKind;

use super::containers::with_display_names;
use super::problems::{Problem, ProblemTracker, Problems};

/// The longest wait for a complete status. A stalled disk can stop the event loop, and the operator then needs an answer most.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(8);

pub type StatusReceiver = watch::Receiver<StatusSnapshot>;

/// A request for the complete status: the channel on which the event loop answers.
pub type StatusRequest = oneshot::Sender<Arc<Status>>;

/// Knows the containers that have the addresses of this node.
pub trait AllocationNamer: std::fmt::Debug + Send + Sync {
    /// Fills in the DNS names, the runtime's ID and the identity of each allocation.
    fn describe(&self, allocations: &mut [AllocationStatus]);
}

/// A published status. Cheap to clone.
#[derive(Debug, Clone)]
pub struct StatusSnapshot {
    status: Arc<Status>,
    /// The problems that the status shows, with their kinds.
    pub found: Problems,
    /// Where to ask for the complete status. `None` if this one is complete.
    requests: Option<mpsc::Sender<StatusRequest>>,
    /// The names of containers. They change outside the event loop, so [`complete_status`] adds them.
    names: Option<Arc<dyn AllocationNamer>>,
}

impl StatusSnapshot {
    /// Wraps a status that lists all peers.
    pub fn complete(status: Status, found: Problems) -> Self {
        Self { status: Arc::new(status), found, requests: None, names: None }
    }

    /// Wraps a status that lists no peers. The event loop answers `requests` with the complete one.
    pub fn brief(status: Status, found: Problems, requests: mpsc::Sender<StatusRequest>) -> Self {
        Self { requests: Some(requests), ..Self::complete(status, found) }
    }

    /// Returns the status of an agent whose event loop does not run yet. `problem` says what it waits for.
    pub fn waiting(mut status: Status, problem: Problem) -> Self {
        let since = status.started_at;
        let found = ProblemTracker::default().update(&mut status, vec![problem], since);
        Self::complete(status, found)
    }

    /// Like [`Self::waiting`], with the reason that the status itself gives.
    pub fn starting(status: Status) -> Self {
        let problem = Problem::new(ProblemKind::Starting, status.waiting_for.join("; "));
        Self::waiting(status, problem)
    }

    /// Sets where [`complete_status`] gets the names of containers. With `None`, it adds none.
    pub fn with_names(self, names: Option<Arc<dyn AllocationNamer>>) -> Self {
        Self { names, ..self }
    }

    /// Returns the status for modification. Copies it first if a reader still uses it.
    pub fn make_mut(&mut self) -> &mut Status {
        Arc::make_mut(&mut self.status)
    }
}

#[cfg(any(test, feature = "testing"))]
impl From<Status> for StatusSnapshot {
    fn from(status: Status) -> Self {
        Self::complete(status, Problems::default())
    }
}

impl Deref for StatusSnapshot {
    type Target = Status;

    fn deref(&self) -> &Status {
        &self.status
    }
}

/// Returns the current status with all peers, and with the names of containers. If the event loop does not
/// answer, returns the brief one with a warning.
pub async fn complete_status(receiver: &StatusReceiver) -> Arc<Status> {
    let StatusSnapshot { mut status, requests, names, .. } = receiver.borrow().clone();
    if let Some(requests) = requests {
        match tokio::time::timeout(COMPLETE_TIMEOUT, request_complete(requests)).await {
            Ok(Some(complete)) => status = complete,
            Ok(None) | Err(_) => warn_of_old_status(Arc::make_mut(&mut status)),
        }
    }
    if let Some(names) = names {
        name_containers(Arc::make_mut(&mut status), &*names);
    }
    status
}

/// Adds the names of containers to the allocations, and uses them in the problems.
fn name_containers(status: &mut Status, names: &dyn AllocationNamer) {
    let Some(ipam) = &mut status.ipam else { return };
    names.describe(&mut ipam.allocations);
    names.describe(&mut ipam.lost);

    let mut problems = std::mem::take(&mut status.problems);
    for problem in &mut problems {
        for text in std::iter::once(&mut problem.summary).chain(&mut problem.detail) {
            *text = with_display_names(status, text);
        }
    }
    status.problems = problems;
}

/// Asks the event loop for the complete status. `None` if the event loop has stopped.
async fn request_complete(requests: mpsc::Sender<StatusRequest>) -> Option<Arc<Status>> {
    let (request, answer) = oneshot::channel();
    requests.send(request).await.ok()?;
    answer.await.ok()
}

/// Adds a warning to a brief status that stands in for the complete one.
fn warn_of_old_status(brief: &mut Status) {
    let text = "the agent is overloaded or stopping, so this status is old and lists no peers";
    let problem = Problem::new(ProblemKind::OldStatus, text);
    brief.warnings.extend(problem.sentences());
    brief.problems.push(problem.into_status(unix_time(), None));
}
