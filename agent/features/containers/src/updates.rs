//! Lets the change of a container wait until a task has applied it.

use std::fmt;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

/// How long the change of a container waits for a task. A pod of Kubernetes waits as long for its rules.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a task has not applied the change of a container.
#[derive(Debug, Clone, thiserror::Error)]
pub enum UpdateError {
    #[error("the agent is stopping")]
    Stopping,
    /// The task has not replied in time. Has the text that was passed to [`ContainerUpdates::new`].
    #[error("{0}: `weave status` shows the reason")]
    TimedOut(&'static str),
    /// The task has reported this error. It is kept as text, because each waiting caller gets a copy.
    #[error("{0}")]
    Failed(String),
}

/// The channel for the result of an update.
type Reply = oneshot::Sender<Result<(), UpdateError>>;

/// Reports changes of this node's containers to a task. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ContainerUpdates {
    queue: mpsc::UnboundedSender<Reply>,
    timeout_error: &'static str,
}

impl ContainerUpdates {
    /// Returns the sender, and the task's end. The queue is unbounded, because each sender waits for its reply.
    /// `timeout_error` tells the operator what is missing if the task is too slow.
    pub fn new(timeout_error: &'static str) -> (Self, UpdateRequests) {
        let (queue, receiver) = mpsc::unbounded_channel();
        (Self { queue, timeout_error }, UpdateRequests { queue: receiver, accepted: Vec::new() })
    }

    /// Returns when the task has applied the containers as they are now.
    pub async fn update(&self) -> Result<(), UpdateError> {
        let (reply, result) = oneshot::channel();
        self.queue.send(reply).map_err(|_closed| UpdateError::Stopping)?;
        match tokio::time::timeout(UPDATE_TIMEOUT, result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(UpdateError::Stopping),
            Err(_) => Err(UpdateError::TimedOut(self.timeout_error)),
        }
    }
}

/// The callers that wait for an update.
pub struct UpdateRequests {
    queue: mpsc::UnboundedReceiver<Reply>,
    accepted: Vec<Reply>,
}

impl UpdateRequests {
    /// Waits for a request, and accepts all that have queued up. `None` if all senders are gone. May be cancelled.
    pub async fn accept(&mut self) -> Option<()> {
        let count = self.queue.recv_many(&mut self.accepted, usize::MAX).await;
        if count > 0 { Some(()) } else { None }
    }

    /// Reports success to the accepted requests.
    pub fn confirm(&mut self) {
        self.reply(&Ok(()));
    }

    /// Reports the task's result to the accepted requests.
    pub fn answer(&mut self, result: &Result<(), impl fmt::Display>) {
        match result {
            Ok(()) => self.confirm(),
            Err(error) => self.reply(&Err(UpdateError::Failed(error.to_string()))),
        }
    }

    fn reply(&mut self, result: &Result<(), UpdateError>) {
        for reply in self.accepted.drain(..) {
            // The caller may have timed out.
            let _ = reply.send(result.clone());
        }
    }
}
