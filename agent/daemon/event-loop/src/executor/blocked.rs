//! Holds back the effects that depend on the disk while it cannot be written.
//!
//! A restart would forget the changes that are not stored. So the executor refuses new addresses, and delays
//! messages about who owns which addresses. The admin node, which signs the list of the mesh's members, also
//! delays the lists that it has signed meanwhile. Everything else continues.

use std::collections::BTreeMap;

use tokio::sync::{mpsc, oneshot};
use weave_ipam::{Answer, Request, RequestError};
use weave_links::send_queue::SendQueue;
use weave_os::task::TaskGroup;
use weave_proto::peer::{MembersMessage, Message};
use weave_reporting::notes::ProblemKind;
use weave_topology::LinkId;

use super::Executor;
use crate::effect::Effect;
use crate::error::EventLoopError;
use crate::input::{Input, ReplySender, respond};

/// The executor's state from a failed commit to the next successful one.
#[derive(Default)]
pub(super) struct Blocked {
    /// Why the last commit failed.
    reason: String,
    delayed_messages: BTreeMap<LinkId, SendQueue>,
    /// The agent must restart as a new peer once its removal is stored.
    must_rejoin: bool,
    /// This node has signed a member list that is not on the disk. Other lists must still spread, because
    /// they may revoke a node.
    has_unstored_decision: bool,
}

impl Blocked {
    /// Handles a failed commit, and shows its reason in the status.
    pub(super) fn note_failure(&mut self, executor: &Executor, reason: String) {
        // A new link starts with the whole state, so messages for closed links are not needed.
        self.delayed_messages.retain(|&link, _| executor.peers.has(link));
        if self.reason != reason {
            executor.is_unsaved.send_replace(true);
            executor.notes.set(ProblemKind::Store, Some(format!("no address can be given out: {reason}")));
            self.reason = reason;
        }
    }

    /// Carries out the delayed effects after a successful commit.
    pub(super) fn release(self, executor: &Executor) {
        executor.is_unsaved.send_replace(false);
        executor.notes.set(ProblemKind::Store, None);
        for (link, mut queue) in self.delayed_messages {
            while let Some(message) = queue.pop() {
                executor.peers.send(link, message);
            }
        }
        if self.must_rejoin {
            executor.request_rejoin();
        }
    }

    /// Delays or refuses an effect that depends on the disk. Carries out any other.
    pub(super) fn perform(&mut self, executor: &Executor, effect: Effect, tasks: &mut TaskGroup<()>) {
        if let Effect::PublishMembers(view) = &effect
            && view.decisions != executor.members.borrow().decisions
        {
            self.has_unstored_decision = true;
        }

        match effect {
            Effect::Send { link, message } if self.must_delay(&message) => {
                self.delayed_messages.entry(link).or_default().push(message);
            }
            Effect::Rejoin => self.must_rejoin = true,
            Effect::Ack(caller) => respond(caller, Err(self.error())),
            Effect::Reply(caller, result) => self.reply(executor, caller, *result, tasks),
            Effect::SetHello(_)
            | Effect::Send { .. }
            | Effect::Dial { .. }
            | Effect::DialTcp { .. }
            | Effect::Punch(_)
            | Effect::WatchLink(..)
            | Effect::CloseLink { .. }
            | Effect::Resolve(_)
            | Effect::PublishSnapshot(_)
            | Effect::PublishMembers(_)
            | Effect::Tunnel(_)
            | Effect::Query(_) => executor.perform(effect, tasks),
        }
    }

    /// Passes the allocator's answer on, or refuses the request if a restart would undo the answer. Freeing
    /// an address is allowed: at worst it is still in use after a restart.
    fn reply(
        &self,
        executor: &Executor,
        caller: ReplySender,
        result: Result<Answer, RequestError>,
        tasks: &mut TaskGroup<()>,
    ) {
        match result {
            Ok(Answer::Allocated { allocation, fresh }) => {
                // An address that the container had before this request stays with it.
                let undo = if fresh {
                    Some(Request::Free { key: allocation.key, generation: Some(allocation.generation) })
                } else {
                    None
                };
                tasks.spawn(refuse(caller, self.error(), undo, executor.inputs.clone()));
            }
            Ok(Answer::Removed { .. }) => respond(caller, Err(self.error())),
            result => respond(caller, result.map_err(EventLoopError::Refused)),
        }
    }

    /// Returns the error for a request whose change is not on the disk.
    fn error(&self) -> EventLoopError {
        EventLoopError::NotStored(self.reason.clone())
    }

    /// Returns whether the receiver of a message would rely on changes that are not on the disk.
    const fn must_delay(&self, message: &Message) -> bool {
        let may_move_addresses =
            matches!(message, Message::Ipam(_) | Message::Donations(_) | Message::Directed(_));
        let offers_member_lists = matches!(message, Message::Members(MembersMessage::Inventory(_)));
        may_move_addresses || (offers_member_lists && self.has_unstored_decision)
    }
}

/// Refuses a request. Queues `undo` first, so that it precedes the caller's retry.
async fn refuse(
    caller: ReplySender,
    error: EventLoopError,
    undo: Option<Request>,
    inputs: mpsc::Sender<Input>,
) {
    if let Some(undo) = undo {
        let (unread_answer, _) = oneshot::channel();
        // If the event loop has ended, the address has gone with its state.
        let _ = inputs.send(Input::Request(undo, unread_answer)).await;
    }
    respond(caller, Err(error));
}

#[cfg(test)]
mod tests;
