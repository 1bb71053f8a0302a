//! Collects the outputs of one event, and puts them into a safe order.
//!
//! All changes for the store leave as one [`Output::Persist`]. Replies and messages follow it. So nothing is sent before
//! the state that it depends on is stored, and one event costs at most one write to the disk.
//!
//! Only [`Output::Lost`] comes before the `Persist` that deletes the lost allocations. So a crash between the two cannot
//! hide a lost allocation. It may be reported twice.

use std::collections::{BTreeSet, VecDeque};

use weave_proto::PeerName;
use weave_proto::peer::ipam::IpamState;

use crate::api::{Allocation, Output, StoreOp};

/// The outputs that are ready, and those of the present event.
#[derive(Debug, Clone, Default)]
pub(crate) struct OutputBuffer {
    ready: VecDeque<Output>,
    lost: Vec<Allocation>,
    changes: Vec<StoreOp>,
    after_persist: Vec<Output>,
    state_changed: bool,
    received_from: Option<PeerName>,
    ranges_changed: bool,
    behind: BTreeSet<PeerName>,
}

impl OutputBuffer {
    /// Records that this peer itself has changed its state. It is stored and sent to all neighbours.
    pub(crate) const fn state_changed(&mut self) {
        self.state_changed = true;
    }

    /// Records that `peer` has sent something new. It is stored, and sent to the neighbours that `peer` does not reach
    /// itself.
    pub(crate) const fn merged_from(&mut self, peer: PeerName) {
        self.received_from = Some(peer);
    }

    /// Returns true if the state must be stored and sent.
    pub(crate) const fn has_new_state(&self) -> bool {
        self.state_changed || self.received_from.is_some()
    }

    /// Records that the ranges of any peer have changed.
    pub(crate) const fn ranges_changed(&mut self) {
        self.ranges_changed = true;
    }

    /// Records that `peer` lacks a part of this peer's state.
    pub(crate) fn send_state_to(&mut self, peer: PeerName) {
        self.behind.insert(peer);
    }

    /// Does not send the state to `peer`, which is no neighbour. Its own neighbours send it.
    pub(crate) fn skip_state_to(&mut self, peer: PeerName) {
        self.behind.remove(&peer);
    }

    /// Records allocations whose addresses belong to another peer now.
    pub(crate) fn lost(&mut self, allocations: Vec<Allocation>) {
        self.lost.extend(allocations);
    }

    /// Adds a change for the store.
    pub(crate) fn store(&mut self, change: StoreOp) {
        self.changes.push(change);
    }

    /// Adds an output that must wait until all changes are stored.
    pub(crate) fn push(&mut self, output: Output) {
        self.after_persist.push(output);
    }

    /// Moves everything that was collected to the ready outputs, in a safe order.
    pub(crate) fn flush(&mut self, mut changes: Vec<StoreOp>, digest: u64, state: impl Fn() -> IpamState) {
        if !self.lost.is_empty() {
            self.ready.push_back(Output::Lost(std::mem::take(&mut self.lost)));
        }
        changes.append(&mut self.changes);
        let is_new = self.has_new_state();
        if is_new {
            changes.push(StoreOp::PutState(Box::new(state())));
        }
        if !changes.is_empty() {
            self.ready.push_back(Output::Persist(changes));
        }
        if std::mem::take(&mut self.ranges_changed) {
            self.ready.push_back(Output::RangesChanged);
        }
        self.ready.extend(self.after_persist.drain(..));
        let received_from = self.received_from.take().filter(|_| !self.state_changed);
        self.state_changed = false;
        let mut behind = std::mem::take(&mut self.behind);
        if is_new {
            self.ready.push_back(Output::Gossip { state: Box::new(state()), digest, received_from });
            behind.retain(|peer| Some(*peer) == received_from);
        }
        for peer in behind {
            self.ready.push_back(Output::GossipTo { peer, state: Box::new(state()), digest });
        }
    }

    /// Returns the next output.
    pub(crate) fn poll(&mut self) -> Option<Output> {
        self.ready.pop_front()
    }
}
