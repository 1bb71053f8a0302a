//! Collects the effects of one event, until the allocator turns them into outputs.

use std::collections::BTreeMap;

use weave_proto::PeerName;

use crate::api::{Notice, Output};

/// What the present event has caused so far. An event has at most one sender.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Effects {
    /// This peer itself has changed the state. It is stored and sent to all neighbours.
    pub(crate) changed: bool,
    /// The sender's state had something new. It is stored, and sent to the neighbours that the sender does
    /// not reach itself.
    pub(crate) learned: bool,
    /// The ranges of any peer have changed.
    pub(crate) ring_changed: bool,
    /// The addresses that the cluster has not saved yet have changed.
    pub(crate) unsaved_changed: bool,
    /// The sender lacks a part of this peer's state.
    pub(crate) peer_is_behind: bool,
    /// The peers whose removal has taken effect in this event.
    pub(crate) removed: BTreeMap<PeerName, Inheritance>,
    /// The outputs that must wait until all changes are stored.
    pub(crate) outputs: Vec<Output>,
}

/// The peer that takes over the addresses of a removed one, and their number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Inheritance {
    pub(crate) heir: PeerName,
    pub(crate) addresses: u128,
}

impl Effects {
    /// Notes that the sender's state has changed the ring.
    pub(crate) const fn note_learned_ring(&mut self) {
        self.learned = true;
        self.ring_changed = true;
    }

    pub(crate) fn notify(&mut self, notice: Notice) {
        self.outputs.push(Output::Notify(notice));
    }
}
