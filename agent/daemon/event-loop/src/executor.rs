//! Carries out the event loop's batches in order, changes of the store first.
//!
//! The changes of all queued batches are committed in one transaction before any of their effects, so a
//! hundred pods that start together share a few commits. If the commit fails, it is retried, and [`blocked`]
//! decides which effects can be carried out meanwhile.

mod blocked;

use std::sync::Arc;

use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinError;
use weave_control_plane::{NodeSnapshot, StoreOp};
use weave_dataplane::driver::DriverCommand;
use weave_links::PeerNet;
use weave_members::MembersView;
use weave_os::task::TaskGroup;
use weave_proto::peer::Hello;
use weave_reporting::notes::Notes;
use weave_store::{RETRY_INTERVAL, Store, StoreError};

use self::blocked::Blocked;
use crate::effect::{Batch, Effect, QueryEvent};
use crate::error::EventLoopError;
use crate::input::{Input, respond};
use crate::lookup::resolve;

/// Limit of batches whose changes are committed together.
const MAX_BATCHES: usize = 256;

/// The parts of the agent on which effects act.
pub struct Executor {
    pub store: Arc<Store>,
    pub peers: PeerNet,
    pub hello: watch::Sender<Hello>,
    /// The desired state of the node's network.
    pub snapshots: watch::Sender<Option<NodeSnapshot>>,
    pub members: watch::Sender<MembersView>,
    pub tunnel: mpsc::UnboundedSender<DriverCommand>,
    /// Queries that this agent should answer. The control plane limits their number.
    pub queries: mpsc::UnboundedSender<QueryEvent>,
    /// The port of targets without one.
    pub port: u16,
    /// Restarts the agent as a new peer.
    pub rejoin: mpsc::Sender<()>,
    /// Returns resolved names to the event loop.
    pub inputs: mpsc::Sender<Input>,
    /// Whether the last write to the store has failed.
    pub is_unsaved: watch::Sender<bool>,
    pub notes: Notes,
}

/// Carries out batches until the event loop has ended or `shutdown` changes. Then closes the links.
///
/// # Errors
/// Returns an error if the store was deleted or a change cannot be encoded. Nothing after that change is
/// carried out.
pub async fn run_executor(
    mut queue: mpsc::Receiver<Batch>,
    executor: Executor,
    mut shutdown: watch::Receiver<bool>,
) -> Result<(), StoreError> {
    let mut tasks = TaskGroup::new("resolve");
    let mut received = Vec::new();
    let mut blocked: Option<Blocked> = None;
    // The store keeps the changes of a failed commit, and the next commit includes them. The write at the
    // agent's start may have failed, so the first batch is committed even if it changes nothing.
    let mut is_first = true;
    loop {
        tokio::select! {
            count = queue.recv_many(&mut received, MAX_BATCHES) => if count == 0 { break },
            _ = shutdown.changed() => break,
            // A task keeps its memory until its result is taken.
            Some(()) = tasks.next() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if blocked.is_some() => {}
        }

        let mut batch = Batch::default();
        for later in received.drain(..) {
            batch.append(later);
        }

        let must_commit = is_first || blocked.is_some() || !batch.store_ops.is_empty();
        is_first = false;
        if must_commit {
            match commit(Arc::clone(&executor.store), batch.store_ops).await {
                Ok(()) => {
                    if let Some(blocked) = blocked.take() {
                        blocked.release(&executor);
                    }
                }
                Err(error @ StoreError::Commit { .. }) => {
                    blocked.get_or_insert_default().note_failure(&executor, error.to_string());
                }
                Err(error) => return Err(error),
            }
        }

        for effect in batch.effects {
            match &mut blocked {
                None => executor.perform(effect, &mut tasks),
                Some(blocked) => blocked.perform(&executor, effect, &mut tasks),
            }
        }
    }

    // Close the store before the links. Closing links takes as long as the slowest peer, and the process may
    // end earlier.
    drop(executor.store);
    executor.peers.shutdown().await;
    Ok(())
}

async fn commit(store: Arc<Store>, ops: Vec<StoreOp>) -> Result<(), StoreError> {
    let committed = tokio::task::spawn_blocking(move || store.commit(ops)).await;
    match committed.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // Only the shutdown of the runtime cancels the blocking task. It then drops this task, too.
        Err(Err(_cancelled)) => std::future::pending().await,
    }
}

impl Executor {
    /// Carries out an effect without waiting. Work that must wait is spawned in `tasks`.
    fn perform(&self, effect: Effect, tasks: &mut TaskGroup<()>) {
        match effect {
            Effect::SetHello(hello) => {
                self.hello.send_replace(hello);
            }
            Effect::Send { link, message } => self.peers.send(link, message),
            Effect::Dial { dial, addr } => self.peers.dial(dial, addr),
            Effect::DialTcp { dial, target } => self.peers.dial_tcp(dial, target),
            Effect::Punch(punch) => self.peers.punch(punch),
            Effect::WatchLink(link, watch) => self.peers.watch_link(link, watch),
            Effect::CloseLink { link, refusal } => self.peers.close(link, refusal),
            Effect::Resolve(target) => tasks.spawn(resolve(target, self.port, self.inputs.clone())),
            Effect::PublishSnapshot(snapshot) => {
                send_to_task(&self.tunnel, DriverCommand::Table(snapshot.dual_stack_table()));
                self.snapshots.send_replace(Some(*snapshot));
            }
            Effect::PublishMembers(view) => {
                self.members.send_replace(view);
            }
            Effect::Tunnel(command) => send_to_task(&self.tunnel, command),
            Effect::Query(event) => send_to_task(&self.queries, event),
            Effect::Rejoin => self.request_rejoin(),
            Effect::Reply(caller, result) => respond(caller, result.map_err(EventLoopError::Refused)),
            Effect::Ack(caller) => respond(caller, Ok(())),
        }
    }

    fn request_rejoin(&self) {
        match self.rejoin.try_send(()) {
            // If the queue is full, a restart is already requested.
            Ok(()) | Err(TrySendError::Full(())) => {}
            // The agent is stopping, or runs in Kubernetes. There the client of the API server restarts it.
            Err(TrySendError::Closed(())) => {}
        }
    }
}

/// Sends a message to a task that runs as long as the agent.
fn send_to_task<T>(task: &mpsc::UnboundedSender<T>, message: T) {
    // This fails only while the agent stops, and then the message is no longer needed.
    let _ = task.send(message);
}
