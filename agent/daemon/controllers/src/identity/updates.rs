//! Lets the change of a container wait until a task has applied it.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

/// How long the change of a container waits for a task. A pod of Kubernetes waits as long for its rules.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The channel for the result of an update.
type Reply = oneshot::Sender<Result<(), String>>;

/// Reports changes of this node's containers to a task. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ContainerUpdates {
    queue: mpsc::UnboundedSender<Reply>,
    timeout_error: &'static str,
}

impl ContainerUpdates {
    /// Returns the sender, and the task's end. The queue is unbounded, because each sender waits for its reply.
    pub fn new(timeout_error: &'static str) -> (Self, UpdateRequests) {
        let (queue, receiver) = mpsc::unbounded_channel();
        (Self { queue, timeout_error }, UpdateRequests { queue: receiver, accepted: Vec::new() })
    }

    /// Returns when the task has applied the containers as they are now.
    pub async fn update(&self) -> Result<(), String> {
        let (reply, result) = oneshot::channel();
        // If the task has ended, the reply is dropped, which gives the error below.
        let _ = self.queue.send(reply);
        match tokio::time::timeout(UPDATE_TIMEOUT, result).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err("the agent is stopping".to_owned()),
            Err(_) => Err(format!("{}: `weave status` shows the reason", self.timeout_error)),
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
        (self.queue.recv_many(&mut self.accepted, usize::MAX).await > 0).then_some(())
    }

    /// Answers the accepted requests.
    pub fn answer(&mut self, result: &Result<(), String>) {
        self.accepted.drain(..).for_each(|reply| drop(reply.send(result.clone())));
    }
}
