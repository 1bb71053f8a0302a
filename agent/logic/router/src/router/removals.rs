//! Makes the router act once on each removal of a peer that the allocator knows.

use std::collections::BTreeSet;

use weave_proto::PeerName;

#[derive(Debug, Default)]
pub(super) struct Removals {
    /// The removed peers that the topology has forgotten.
    forgotten: BTreeSet<PeerName>,
    /// The hash of the allocator's state at the last update. `None` if peers have changed since.
    digest: Option<u64>,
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

    /// Returns the `removed` peers that are not forgotten yet. Lists them only if the allocator's `digest` or
    /// peers have changed.
    pub(super) fn take_new(
        &mut self,
        digest: u64,
        removed: impl FnOnce() -> BTreeSet<PeerName>,
    ) -> Vec<PeerName> {
        if self.digest.replace(digest) == Some(digest) {
            return Vec::new();
        }
        let before = std::mem::replace(&mut self.forgotten, removed());
        self.forgotten.difference(&before).copied().collect()
    }

    /// Notes that this peer itself was removed. Returns true the first time.
    pub(super) const fn note_own(&mut self) -> bool {
        !std::mem::replace(&mut self.is_own_noted, true)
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
