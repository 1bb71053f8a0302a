//! Carries out the router's outputs in order, changes of the store first.
//!
//! An *effect* is one thing to do, such as a message to send or a reply to a caller. All queued changes of
//! the store are committed in one transaction before any other effect, so a hundred pods that start together
//! share a few commits.
//!
//! While the disk cannot be written, the executor is *blocked*: it refuses new addresses, and delays messages
//! about who owns which addresses. The admin node also delays its admissions and merges. Everything else
//! continues.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use weave_dataplane::driver::DriverCommand;
use weave_ipam::{Answer, Request, RequestError};
use weave_members::MembersView;
use weave_os::task;
use weave_peer::PeerNet;
use weave_peer::send_queue::SendQueue;
use weave_proto::PeerName;
use weave_proto::peer::{Hello, MembersMessage, Message};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_router::{NodeSnapshot, Output, QueryId, StoreOp};
use weave_store::{RETRY_INTERVAL, Store, StoreError};
use weave_topology::LinkId;

use crate::error::EventLoopError;
use crate::input::{CommitSender, Input, ReplySender};
use crate::lookup::resolve;

/// One thing that the executor carries out.
pub enum Effect {
    /// An output of the router, other than a reply, a notice or lost allocations.
    Output(Output),
    Reply(ReplySender, Box<Result<Answer, RequestError>>),
    /// Confirms that all changes before this one are on the disk.
    Ack(CommitSender),
}

impl Effect {
    pub(super) const fn is_store_change(&self) -> bool {
        matches!(self, Self::Output(Output::Persist(_)))
    }
}

/// The start or the end of a query that this agent should answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueryEvent {
    /// The peer `from` has sent a [`Query`](weave_proto::peer::Query). `text` is its JSON.
    Received { from: PeerName, id: QueryId, text: String },
    /// Nobody waits for the answer any more.
    Ended { from: PeerName, id: QueryId },
}

/// The parts of the agent on which effects act.
pub struct Executor {
    pub store: Arc<Store>,
    pub peers: PeerNet,
    pub hello: watch::Sender<Hello>,
    /// The desired state of the node's network.
    pub snapshots: watch::Sender<Option<NodeSnapshot>>,
    pub members: watch::Sender<MembersView>,
    pub tunnel: mpsc::UnboundedSender<DriverCommand>,
    /// Queries that this agent should answer. The router limits their number.
    pub queries: mpsc::UnboundedSender<QueryEvent>,
    /// The port of targets without one.
    pub port: u16,
    /// Restarts the agent as a new peer.
    pub rejoin: mpsc::Sender<()>,
    /// Returns resolved names to the event loop.
    pub inputs: mpsc::Sender<Input>,
    pub notes: Notes,
}

/// What waits until the disk can be written again.
#[derive(Default)]
struct Blocked {
    /// Why the last write failed.
    reason: String,
    /// The delayed messages, by link.
    messages: BTreeMap<LinkId, SendQueue>,
    /// The agent must restart as a new peer.
    rejoin: bool,
    /// This node has signed a list that is not on the disk. Other lists must still spread, because they may
    /// revoke a node.
    has_unstored_decision: bool,
}

impl Blocked {
    /// Returns the error for a request whose change is not on the disk.
    fn error(&self) -> EventLoopError {
        EventLoopError::NotStored(self.reason.clone())
    }

    /// Returns whether the receiver of a message would rely on changes that are not on the disk.
    const fn delays(&self, message: &Message) -> bool {
        matches!(message, Message::Ipam(_) | Message::Donations(_) | Message::Directed(_))
            || (self.has_unstored_decision
                && matches!(message, Message::Members(MembersMessage::Inventory(_))))
    }
}

/// Limit of batches whose changes are committed together.
const MAX_BATCHES: usize = 256;

/// Carries out effects until the event loop has ended or `shutdown` changes. Then closes the links.
///
/// # Errors
/// Returns an error if the store was deleted or a change cannot be encoded. Nothing after that change is
/// carried out.
pub async fn run_executor(
    mut effects: mpsc::Receiver<Vec<Effect>>,
    executor: Executor,
    mut shutdown: watch::Receiver<bool>,
) -> Result<(), StoreError> {
    let mut lookups = task::TaskGroup::new("resolve");
    let mut batches = Vec::new();
    let mut blocked: Option<Blocked> = None;
    // The write at the agent's start may have failed. The first commit repeats it, and so reports that before
    // a pod arrives.
    let mut is_first = true;
    loop {
        tokio::select! {
            taken = effects.recv_many(&mut batches, MAX_BATCHES) => if taken == 0 { break },
            _ = shutdown.changed() => break,
            // A task keeps its memory until its result is taken.
            Some(()) = lookups.next() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if blocked.is_some() => {}
        }

        let (ops, rest) = split_off_store_ops(batches.drain(..).flatten());
        if is_first || !ops.is_empty() || blocked.is_some() {
            is_first = false;
            let store = Arc::clone(&executor.store);
            match commit(store, ops).await {
                Ok(()) => executor.unblock(blocked.take()),
                Err(error @ StoreError::Commit { .. }) => executor.block(&mut blocked, error.to_string()),
                Err(error) => return Err(error),
            }
        }

        for effect in rest {
            match &mut blocked {
                None => executor.perform(effect, &mut lookups),
                Some(blocked) => executor.perform_blocked(effect, blocked, &mut lookups),
            }
        }
    }

    // Close the store before the links. Closing links takes as long as the slowest peer, and the process may
    // end earlier.
    drop(executor.store);
    executor.peers.shutdown().await;
    Ok(())
}

/// Splits effects into changes of the store and the rest. Both keep their order.
fn split_off_store_ops(effects: impl Iterator<Item = Effect>) -> (Vec<StoreOp>, Vec<Effect>) {
    let mut ops = Vec::new();
    let mut rest = Vec::new();
    for effect in effects {
        if let Effect::Output(Output::Persist(more)) = effect {
            ops.extend(more);
        } else {
            rest.push(effect);
        }
    }
    (ops, rest)
}

async fn commit(store: Arc<Store>, ops: Vec<StoreOp>) -> Result<(), StoreError> {
    let committed = tokio::task::spawn_blocking(move || store.commit(ops)).await;
    committed.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

impl Executor {
    fn perform(&self, effect: Effect, lookups: &mut task::TaskGroup<()>) {
        match effect {
            Effect::Output(output) => self.perform_output(output, lookups),
            // Sending fails only if the caller has gone. The event loop then cancels the request.
            Effect::Reply(caller, result) => drop(caller.send(result.map_err(EventLoopError::from))),
            Effect::Ack(done) => drop(done.send(Ok(()))),
        }
    }

    fn perform_output(&self, output: Output, lookups: &mut task::TaskGroup<()>) {
        match output {
            Output::Hello(hello) => drop(self.hello.send_replace(hello)),
            Output::Send { link, message } => self.peers.send(link, message),
            Output::Dial { dial, addr } => self.peers.dial(dial, addr),
            Output::DialTcp { dial, target } => self.peers.dial_tcp(dial, target),
            Output::Punch(punch) => self.peers.punch(punch),
            Output::Watch(link, watch) => self.peers.watch_link(link, watch),
            Output::Resolve(target) => lookups.spawn(resolve(target, self.port, self.inputs.clone())),
            Output::Close { link, refusal } => self.peers.close(link, refusal),
            Output::Publish(snapshot) => {
                self.command(DriverCommand::Table(snapshot.dual_stack_table()));
                self.snapshots.send_replace(Some(*snapshot));
            }
            Output::Members(view) => drop(self.members.send_replace(view)),
            Output::Probe(probe) => self.command(DriverCommand::Probe(probe)),
            Output::Offer { link, peer, offer } => self.command(DriverCommand::Offer { link, peer, offer }),
            Output::UnlinkedPeers(peers) => self.command(DriverCommand::UnlinkedPeers(peers)),
            Output::CloseSessions(peer) => self.command(DriverCommand::CloseSessions(peer)),
            Output::Handshake { from, message } => self.command(DriverCommand::Handshake { from, message }),
            Output::Query { from, id, text } => {
                drop(self.queries.send(QueryEvent::Received { from, id, text }));
            }
            Output::QueryEnded { from, id } => drop(self.queries.send(QueryEvent::Ended { from, id })),
            // If the queue is full, a restart is already requested.
            Output::Rejoin => drop(self.rejoin.try_send(())),
            // `split_off_store_ops` has removed `Persist`, and the event loop handles the others.
            Output::Persist(_)
            | Output::Reply { .. }
            | Output::QueryAnswered { .. }
            | Output::PodAddresses(_)
            | Output::Listed(..)
            | Output::LabelsChanged
            | Output::Lost(_)
            | Output::Notify(_) => {}
        }
    }

    /// Sends a command to the tunnel driver. That fails only while the agent ends.
    fn command(&self, command: DriverCommand) {
        drop(self.tunnel.send(command));
    }

    /// Carries out an effect while earlier changes are not on the disk. Refuses requests whose answer a
    /// restart would forget, and delays messages that other peers rely on. Freeing an address is allowed: at
    /// worst it is still in use after a restart.
    fn perform_blocked(&self, effect: Effect, blocked: &mut Blocked, lookups: &mut task::TaskGroup<()>) {
        match effect {
            Effect::Output(Output::Send { link, message }) if blocked.delays(&message) => {
                blocked.messages.entry(link).or_default().push(message);
            }
            Effect::Output(Output::Members(view)) => {
                blocked.has_unstored_decision |= view.decisions != self.members.borrow().decisions;
                self.members.send_replace(view);
            }
            Effect::Output(Output::Rejoin) => blocked.rejoin = true,
            Effect::Ack(done) => drop(done.send(Err(blocked.error()))),
            Effect::Reply(caller, result) => match *result {
                Ok(Answer::Allocated { allocation, fresh }) => {
                    // An address that the container had before this request stays with it.
                    let generation = Some(allocation.generation);
                    let free =
                        if fresh { Some(Request::Free { key: allocation.key, generation }) } else { None };
                    lookups.spawn(refuse(caller, blocked.error(), free, self.inputs.clone()));
                }
                Ok(Answer::Removed { .. }) => drop(caller.send(Err(blocked.error()))),
                result => self.perform(Effect::Reply(caller, Box::new(result)), lookups),
            },
            Effect::Output(output) => self.perform_output(output, lookups),
        }
    }

    /// Handles a failed commit: from now on, effects that depend on the disk are refused or delayed.
    fn block(&self, blocked: &mut Option<Blocked>, reason: String) {
        let blocked = blocked.get_or_insert_default();
        // A new link starts with the whole state, so messages for closed links are not needed.
        blocked.messages.retain(|&link, _| self.peers.has(link));
        if blocked.reason != reason {
            self.notes.set(ProblemKind::Store, Some(format!("no address can be given out: {reason}")));
            blocked.reason = reason;
        }
    }

    /// Sends the delayed messages after all changes were written.
    fn unblock(&self, blocked: Option<Blocked>) {
        let Some(Blocked { messages, rejoin, .. }) = blocked else { return };
        self.notes.set(ProblemKind::Store, None);
        for (link, mut queue) in messages {
            while let Some(message) = queue.pop() {
                self.peers.send(link, message);
            }
        }
        if rejoin {
            // If the queue is full, a restart is already requested.
            let _ = self.rejoin.try_send(());
        }
    }
}

/// Refuses a request. Frees its address before the caller can repeat the request.
async fn refuse(
    caller: ReplySender,
    error: EventLoopError,
    free: Option<Request>,
    inputs: mpsc::Sender<Input>,
) {
    if let Some(free) = free {
        // Nobody waits for this answer. If the event loop has ended, no address was given out.
        let _ = inputs.send(Input::Request(free, oneshot::channel().0)).await;
    }
    drop(caller.send(Err(error)));
}

#[cfg(test)]
mod tests;
