//! Makes the control plane act once on each removal of a peer that the allocator knows.

use std::collections::BTreeSet;
use std::time::Instant;

use weave_proto::PeerName;

use super::ControlPlane;
use crate::{Output, StoreOp};

#[derive(Debug, Default)]
pub(super) struct Removals {
    /// The removed peers that the topology has forgotten.
    forgotten: BTreeSet<PeerName>,
    /// The hash of the allocator's state at the last update. `None` if peers have changed since.
    digest: Option<u64>,
    /// Whether the removal of this peer itself has been acted on.
    is_own_noted: bool,
}

impl Removals {
    pub(super) fn is_forgotten(&self, peer: PeerName) -> bool {
        self.forgotten.contains(&peer)
    }

    /// Notes that peers have changed, so that a removed one may have become unreachable.
    pub(super) const fn invalidate(&mut self) {
        self.digest = None;
    }

    /// Records the `removed` peers as the forgotten ones, and returns those that are new among them. Does
    /// nothing unless the allocator's `digest` has changed or [`Self::invalidate`] was called.
    fn take_new(&mut self, digest: u64, removed: impl FnOnce() -> BTreeSet<PeerName>) -> Vec<PeerName> {
        if self.digest == Some(digest) {
            return Vec::new();
        }
        self.digest = Some(digest);
        let before = std::mem::replace(&mut self.forgotten, removed());
        self.forgotten.difference(&before).copied().collect()
    }

    /// Notes that this peer itself was removed. Returns true the first time.
    const fn note_own(&mut self) -> bool {
        !std::mem::replace(&mut self.is_own_noted, true)
    }
}

impl ControlPlane {
    /// Forgets the peers that were removed for good. A reachable one is kept until it has learned of its
    /// removal and leaves. Returns whether a peer was forgotten.
    pub(super) fn apply_removals(&mut self, now: Instant) -> bool {
        let new = self.removals.take_new(self.ipam.digest(), || {
            let mut removed = self.ipam.removed_peers();
            // This peer itself always counts as reachable.
            removed.retain(|&peer| !self.topology.is_reachable(peer));
            removed
        });
        if new.is_empty() {
            return false;
        }

        for &peer in &new {
            self.topology.remove_peer(peer, "this peer was removed from the mesh for good", now);
        }
        self.persist(StoreOp::ForgetPeers(new));
        self.unpublished.note_other();
        true
    }

    /// Outputs [`Output::Rejoin`] once, after this peer was removed for good.
    pub(super) fn rejoin_if_removed(&mut self) {
        if self.ipam.heir().is_none() {
            return;
        }
        let is_new = self.removals.note_own();
        if is_new {
            self.outputs.push_back(Output::Rejoin);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_removal_is_returned_once_after_a_change() {
        let [first, second] = [[2; 6], [6; 6]].map(PeerName::from_bits);
        let mut removals = Removals::default();
        assert_eq!(removals.take_new(1, || [first].into()), [first]);
        assert!(removals.take_new(1, || [first, second].into()).is_empty());
        removals.invalidate();
        assert_eq!(removals.take_new(1, || [first, second].into()), [second]);
        assert!(removals.take_new(2, || [second].into()).is_empty());
        assert!(removals.is_forgotten(second) && !removals.is_forgotten(first));
        assert_eq!([removals.note_own(), removals.note_own()], [true, false]);
    }
}
