//! Holds back changes of the store until an output depends on them.
//!
//! While a large mesh starts, nearly each message has news of other peers: an address, or a donation. A peer
//! that loses these in a crash receives them again. So it passes them on at once, and stores many in one
//! transaction.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::peer::Message;

use super::mesh_size::MeshSize;
use crate::{Output, StoreOp};

/// How long a change waits in a large mesh if no output depends on it.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// The changes that wait.
#[derive(Debug, Default)]
pub(super) struct Unstored {
    ops: Vec<StoreOp>,
    deadline: Option<Instant>,
}

impl Unstored {
    /// Returns the next of the `outputs` of the peer `me`, or the changes that must be stored before it.
    pub(super) fn next_output(&mut self, outputs: &mut VecDeque<Output>, me: PeerName) -> Option<Output> {
        while let Some(output) = outputs.pop_front() {
            let must_store = depends_on_store(&output, me);
            if let Output::Persist(ops) = output {
                // A state of the allocator replaces the one before.
                if ops.iter().any(StoreOp::is_ipam_state) {
                    self.ops.retain(|op| !op.is_ipam_state());
                }
                self.ops.extend(ops);
                if must_store {
                    return self.take_all();
                }
            } else if must_store && !self.ops.is_empty() {
                outputs.push_front(output);
                return self.take_all();
            } else {
                return Some(output);
            }
        }
        None
    }

    /// Returns the changes if they have waited long enough. Call this when no output is left.
    ///
    /// In a large mesh, the first call that finds changes starts their delay. A small mesh has none.
    pub(super) fn take_due(&mut self, size: MeshSize, now: Instant) -> Option<Output> {
        if size == MeshSize::Small || self.ops.is_empty() {
            return self.take_all();
        }
        let deadline = *self.deadline.get_or_insert(now + MAX_DELAY);
        if now < deadline { None } else { self.take_all() }
    }

    pub(super) const fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn take_all(&mut self) -> Option<Output> {
        self.deadline = None;
        let ops = std::mem::take(&mut self.ops);
        if ops.is_empty() {
            return None;
        }
        Some(Output::Persist(ops))
    }
}

/// Returns whether all changes up to this output must be stored. That is the case if the output commits this
/// peer to something that no other peer could tell it again after a crash.
fn depends_on_store(output: &Output, me: PeerName) -> bool {
    match output {
        // Peers and paths are learned again. The allocator's state can wait until an output below reveals it.
        Output::Persist(ops) => {
            !ops.iter().all(|op| op.is_ipam_state() || matches!(op, StoreOp::Peers(_) | StoreOp::Path(_)))
        }
        Output::Send { message: Message::Donations(donations), .. } => {
            donations.iter().any(|donation| donation.giver == me)
        }
        Output::Send { message: Message::Directed(message), .. } => message.src == me,
        // The allocator's whole state contains this peer's votes. A leaving peer also takes it as proof that
        // its donations are stored here. `Publish` creates routes, which the next start deletes unless the
        // store has them.
        Output::Send { message: Message::Ipam(_), .. }
        | Output::Publish(_)
        | Output::Reply { .. }
        | Output::Rejoin => true,
        Output::Send { .. }
        | Output::Hello(_)
        | Output::Dial { .. }
        | Output::DialTcp { .. }
        | Output::Punch(_)
        | Output::Watch(..)
        | Output::Resolve(_)
        | Output::Close { .. }
        | Output::Probe(_)
        | Output::UnlinkedPeers(_)
        | Output::CloseSessions(_)
        | Output::Handshake { .. }
        | Output::LinkHandshake { .. }
        | Output::PodAddresses(_)
        | Output::Listed(..)
        | Output::LabelsChanged
        | Output::ExitListed(..)
        | Output::Members(_)
        | Output::Query { .. }
        | Output::QueryEnded { .. }
        | Output::QueryAnswered { .. }
        | Output::Lost(_)
        | Output::Notify(_) => false,
    }
}

#[cfg(test)]
mod tests;
