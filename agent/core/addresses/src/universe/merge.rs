//! Merges the state of another peer of the same universe, and finds what another peer lacks.
//!
//! A [ring] is a *base* plus the donations since. The base is the first split, a ring that was
//! imported from an earlier format of the store, or the last checkpoint.

use std::collections::BTreeMap;

use weave_proto::PeerName;
use weave_proto::peer::checkpoint::{Base, CheckpointState, Opinion};
use weave_proto::peer::ipam::{Donation, IpamPhase, UniverseState};

use super::{Universe, ring_of};
use crate::rejection::{MergedCopy, Rejection};
use crate::ring::{self, MalformedRing, Refused};

/// How another peer's base relates to this peer's, after the two were merged.
#[derive(Debug, Clone, Copy)]
pub(super) enum TheirBase {
    Same,
    /// An earlier base, or an imported one that this peer does not trust.
    Earlier,
    /// A later checkpoint that this peer has not adopted.
    Offered,
}

impl Universe {
    /// Merges the state of another peer of this universe. An error does not undo the parts that were merged.
    pub(crate) fn merge(&mut self, theirs: CheckpointState) -> Result<(), Rejection> {
        let CheckpointState { universe, base, opinions } = theirs;
        match self.merge_base(base, &universe.donations)? {
            TheirBase::Same => self.merge_on_same_base(&universe, opinions),
            TheirBase::Earlier => {
                let refused = self.merge_donations(&universe.donations);
                match refused.filter(is_invalid_in_any_ring) {
                    Some(refused) => Err(refused.into()),
                    None => Ok(()),
                }
            }
            TheirBase::Offered => {
                if let Some(conflict) = self.conflict() {
                    return Err(conflict);
                }
                // The donations belong to the offered ring, so a refusal is no fault of the sender. Sending
                // it this state again would change nothing.
                self.merge_donations(&universe.donations);
                self.effects.peer_is_behind = false;
                Ok(())
            }
        }
    }

    fn merge_base(&mut self, theirs: Base, donations: &[Donation]) -> Result<TheirBase, Rejection> {
        match theirs {
            Base::Checkpoint(signed) if signed.checkpoint >= *self.ring.base() => {
                self.merge_checkpoint(signed, donations)
            }
            Base::Checkpoint(_) | Base::FirstSplit | Base::Imported(_) => {
                Ok(self.merge_base_without_adoption(theirs)?)
            }
        }
    }

    /// Merges the donations, removals and opinions of a peer with the same base.
    fn merge_on_same_base(
        &mut self,
        theirs: &UniverseState,
        opinions: BTreeMap<PeerName, Opinion>,
    ) -> Result<(), Rejection> {
        let UniverseState { donations, removals, .. } = theirs;
        let mut refused = self.merge_donations(donations);
        let mut unproven_removal = None;
        // Only the time before the first checkpoint has removals.
        if self.checkpoint_number() == 0 {
            // Repeat until nothing changes: a removal counts only for an owner, and an heir's donations count
            // only after the removal. So only the last refusal of a donation is final.
            loop {
                let merged = self.merge_decisions(removals);
                unproven_removal = unproven_removal.or(merged.rejection);
                if !merged.ring_changed {
                    break;
                }
                refused = self.merge_donations(donations);
            }
        }
        self.merge_opinions(opinions)?;

        let has_other_ring = removals.keys().any(|peer| !self.ring.heirs().contains_key(peer));
        if has_other_ring {
            refused = refused.filter(is_invalid_in_any_ring);
        }
        match refused.map(Rejection::Donation).or(unproven_removal) {
            Some(rejection) => Err(rejection),
            None => Ok(()),
        }
    }

    /// Merges the copy of a state that a Kubernetes cluster keeps. Changes nothing if this peer does not
    /// adopt its checkpoint, or would lose addresses: it learns of a loss only from other peers.
    pub(crate) fn merge_copy(&mut self, theirs: CheckpointState) -> MergedCopy {
        let checkpoint = match &theirs.base {
            Base::Checkpoint(signed) => Some(signed.checkpoint.clone()),
            Base::FirstSplit | Base::Imported(_) => None,
        };

        let mut merged = self.clone();
        let rejection = merged.merge(theirs).err();
        let is_adopted = checkpoint.is_none_or(|checkpoint| checkpoint <= *merged.ring.base());
        let is_applied = is_adopted && !self.ring.losers(&merged.ring).contains(&self.notary.me);
        if is_applied {
            *self = merged;
        }
        MergedCopy { is_applied, rejection }
    }

    /// Merges a base that is no later checkpoint.
    fn merge_base_without_adoption(&mut self, theirs: Base) -> Result<TheirBase, MalformedRing> {
        let merged = match (theirs, &self.base) {
            (Base::Imported(theirs), Base::Imported(ours)) => {
                let merged = ring::merge_imported(ours, &theirs);
                self.effects.peer_is_behind |= merged != theirs;
                Base::Imported(merged)
            }
            // An imported ring has no signatures, so only a peer with nothing to lose takes it on trust.
            (theirs @ Base::Imported(_), Base::FirstSplit) if self.owns_nothing() => theirs,
            (theirs, ours) => {
                self.effects.peer_is_behind |= theirs != *ours;
                return Ok(if theirs == *ours { TheirBase::Same } else { TheirBase::Earlier });
            }
        };

        if merged != self.base {
            let base_ring = ring_of(self.range, &self.founding, &merged)?;
            self.ring = self.ring.rebased(base_ring.base().clone())?;
            self.base = merged;
            self.effects.note_learned_ring();
        }
        Ok(TheirBase::Same)
    }

    /// Returns the donations that turn an `earlier` state into this one. `None` if more than donations
    /// differ.
    pub(crate) fn donations_since(&self, earlier: &IpamPhase) -> Option<Vec<Donation>> {
        let no_opinions = BTreeMap::new();
        let (universe, base, opinions) = match earlier {
            IpamPhase::Electing(_) => return None,
            IpamPhase::Founded(universe) => (universe.as_ref(), &Base::FirstSplit, &no_opinions),
            IpamPhase::Checkpointed(state) => (&state.universe, &state.base, &state.opinions),
        };

        let has_same_start = universe.founding == self.founding && is_same_base(base, &self.base);
        let has_removals = !universe.removals.is_empty() || !self.decisions.is_empty();
        if !has_same_start || has_removals || *opinions != self.opinions {
            return None;
        }
        Some(self.ring.donations_since(&universe.donations))
    }

    /// Merges donations into the ring. Returns why any were refused.
    pub(super) fn merge_donations(&mut self, theirs: &[Donation]) -> Option<Refused> {
        let merged = self.ring.merge(theirs, &self.notary);
        self.effects.learned |= merged.changed_here;
        self.effects.ring_changed |= merged.changed_here;
        self.effects.peer_is_behind |= merged.peer_is_behind;
        merged.refused
    }
}

/// Compares two bases without a checkpoint's `evidence`, which may differ between peers.
fn is_same_base(one: &Base, other: &Base) -> bool {
    if let (Base::Checkpoint(one), Base::Checkpoint(other)) = (one, other) {
        return one.checkpoint == other.checkpoint && one.signatures == other.signatures;
    }
    one == other
}

/// Returns true if the refusal is a fault even of a sender with another base or other removals. A giver that
/// owns nothing in this peer's ring may be the owner in that sender's.
const fn is_invalid_in_any_ring(refused: &Refused) -> bool {
    !matches!(refused, Refused::NotOwned { .. })
}
