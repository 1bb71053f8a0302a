//! Decides when the next checkpoint is due, and what this peer proposes for it in the [vote](super::vote).

use weave_proto::peer::checkpoint::{Base, Checkpoint, MAX_ENTRIES, MAX_EVIDENCE};
use weave_proto::peer::ipam::{Donation, MAX_DONATIONS};

use super::Universe;
use super::vote::{FORCED_SKIP, Heirs, is_majority};

/// The number of donations that make the first checkpoint due. Each node that joins gets one, so most meshes
/// start without a vote.
const DONATIONS_BEFORE_FIRST: usize = 256;
/// The number of donations that make a later checkpoint due.
const DONATIONS_BEFORE_NEXT: usize = 64;
/// A vote takes time for each owner. So a checkpoint also waits for one donation per this many owners.
const OWNERS_PER_DONATION: usize = 4;

/// A checkpoint repeats earlier removals until it lists this many. Its own removals are always listed.
const REMEMBERED_REMOVALS: usize = 16;
/// A checkpoint repeats the evidence of the previous one until it has this many donations.
const REMEMBERED_DONATIONS: usize = 16;

impl Universe {
    /// Returns whether a vote is due: to remove peers, to replace the later checkpoint of a smaller mesh that
    /// was cut off (to *overtake* it), to convert an old store, or to shorten the ring.
    pub(super) fn needs_checkpoint(&self, heirs: &Heirs) -> bool {
        !heirs.is_empty()
            || self.must_overtake()
            || self.can_replace_old_format()
            || self.must_settle_donations()
    }

    /// Returns true if the ring has removals or a base from an earlier format of the store, and a checkpoint
    /// can replace them.
    fn can_replace_old_format(&self) -> bool {
        if !self.ring.heirs().is_empty() {
            return true;
        }
        // The owners of an imported ring may know more of it than this peer.
        matches!(self.base, Base::Imported(_))
            && self.presence.is_steady()
            && self.ring.owners().iter().all(|owner| self.presence.reaches(*owner))
    }

    /// Returns true if donations have piled up, or their numbers run out, and a checkpoint has room for them.
    fn must_settle_donations(&self) -> bool {
        let least =
            if self.checkpoint_number() == 0 { DONATIONS_BEFORE_FIRST } else { DONATIONS_BEFORE_NEXT };
        let limit = least.max(self.ring.owners().len() / OWNERS_PER_DONATION);
        if self.ring.donations().len() <= limit && !self.ring.lacks_numbers() {
            return false;
        }

        // A checkpoint has at most `MAX_ENTRIES` entries, and each donation can add two. A peer may have cut
        // the ring into nearly so many pieces. Then the remaining room is kept for the checkpoint that
        // removes that peer.
        let entries: usize = self.ring.ranges().values().map(Vec::len).sum();
        entries <= MAX_ENTRIES - 2 * MAX_DONATIONS
    }

    /// Returns this peer's ring as a checkpoint, without the peers that have `heirs`.
    pub(super) fn next_checkpoint(&self, heirs: &Heirs) -> Checkpoint {
        // Another mesh, or the absent voters, may have made checkpoints that this peer does not know.
        let is_forced = self.must_overtake()
            || !is_majority(&self.current_voters(), |voter| self.presence.reaches(*voter));
        let step = if is_forced { FORCED_SKIP } else { 1 };
        let mut checkpoint = self.ring.checkpoint(self.checkpoint_number() + step, heirs);

        // Peers keep only the signatures of the first owners, so these must be the voters. The stable sort
        // moves the owners that never vote to the end, and keeps the order of age.
        checkpoint.owners.sort_by_key(|owner| !self.presence.may_vote(owner.name));

        // The checkpoint also lists some earlier removals, so that such a peer learns its heir if it returns.
        let earlier = self.ring.base().removed.iter().copied().chain(self.ring.heirs().clone());
        let earlier = earlier.filter(|(peer, _)| !heirs.contains_key(peer));
        checkpoint.removed.extend(earlier.take(REMEMBERED_REMOVALS.saturating_sub(heirs.len())));
        checkpoint
    }

    /// Returns the last donations, the latest first. A peer may have missed one of them. With this evidence,
    /// it can verify that the giver gave the addresses away, and that the voters did not take them.
    pub(super) fn evidence(&self) -> Vec<Donation> {
        let mut evidence: Vec<Donation> = self.ring.donations().copied().collect();
        evidence.sort_unstable_by(|a, b| b.cmp(a));
        evidence.truncate(MAX_EVIDENCE);
        if let Base::Checkpoint(last) = &self.base {
            evidence.extend(last.evidence.iter().take(REMEMBERED_DONATIONS.saturating_sub(evidence.len())));
        }
        evidence
    }
}
