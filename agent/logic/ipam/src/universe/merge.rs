//! Merges the state of another peer of the same universe, and finds what another peer lacks.

use std::collections::BTreeMap;

use weave_proto::peer::checkpoint::{Base, CheckpointState};
use weave_proto::peer::ipam::{Donation, IpamPhase, UniverseState};

use super::{Universe, ring_of};
use crate::rejection::Rejection;
use crate::ring::{self, MalformedRing, Refused};

impl Universe {
    /// Merges the state of another peer of this universe.
    pub(crate) fn merge(&mut self, theirs: CheckpointState) -> Result<(), Rejection> {
        let CheckpointState { universe: UniverseState { donations, removals, .. }, base, opinions } = theirs;
        let is_same_base = match base {
            Base::Checkpoint(signed) if signed.checkpoint >= *self.ring.base() => {
                let is_adopted = self.merge_checkpoint(signed, &donations)?;
                if !is_adopted {
                    // The other peer has a later checkpoint, which this one has not adopted. Sending it this
                    // state again would change nothing.
                    self.merge_donations(&donations);
                    self.effects.peer_is_behind = false;
                    return Ok(());
                }
                true
            }
            Base::Checkpoint(_) | Base::FirstSplit | Base::Imported(_) => self.merge_earlier_base(base)?,
        };

        let mut refused = self.merge_donations(&donations);
        let mut unproven_removal = None;
        if is_same_base {
            // Repeat until nothing changes: a removal counts only for an owner, and an heir's donations count
            // only after the removal.
            while self.checkpoint_number() == 0 {
                let merged = self.merge_decisions(&removals);
                unproven_removal = unproven_removal.or(merged.rejection);
                if !merged.ring_changed {
                    break;
                }
                refused = self.merge_donations(&donations);
            }
            self.merge_opinions(opinions)?;
        }

        // The sender computes its ring from another base, or with a removal that is not accepted here. Then a
        // donation that has no effect here may be valid there, so it is not reported as a fault.
        if !is_same_base || removals.keys().any(|peer| !self.ring.heirs().contains_key(peer)) {
            refused.take_if(|refused| matches!(refused, Refused::NotOwned { .. }));
        }
        match refused.map(Rejection::Donation).or(unproven_removal) {
            Some(rejection) => Err(rejection),
            None => Ok(()),
        }
    }

    /// Merges the copy of a state that a Kubernetes cluster keeps. Returns false and changes nothing if this
    /// peer does not adopt its checkpoint, or would lose addresses: it learns of a loss only from other
    /// peers.
    pub(crate) fn merge_copy(&mut self, theirs: CheckpointState) -> bool {
        let checkpoint = match &theirs.base {
            Base::Checkpoint(signed) => Some(signed.checkpoint.clone()),
            Base::FirstSplit | Base::Imported(_) => None,
        };

        let mut merged = self.clone();
        // The invalid parts of a copy have no effect.
        let _ = merged.merge(theirs);
        let is_adopted = checkpoint.is_none_or(|checkpoint| checkpoint <= *merged.ring.base());
        if !is_adopted || self.ring.losers(&merged.ring).contains(&self.notary.me) {
            return false;
        }
        *self = merged;
        true
    }

    /// Merges a base that is no later checkpoint. Returns true if the two peers' rings have the same base
    /// now.
    fn merge_earlier_base(&mut self, theirs: Base) -> Result<bool, MalformedRing> {
        let merged = match (theirs, &self.base) {
            (Base::Imported(theirs), Base::Imported(ours)) => {
                let merged = ring::merge_imported(ours, &theirs);
                self.effects.peer_is_behind |= merged != theirs;
                Base::Imported(merged)
            }
            (theirs @ Base::Imported(_), Base::FirstSplit) if self.owns_nothing() => theirs,
            (theirs, ours) => {
                self.effects.peer_is_behind |= theirs != *ours;
                return Ok(theirs == *ours);
            }
        };

        if merged != self.base {
            let base_ring = ring_of(self.range, &self.founding, &merged)?;
            self.ring = self.ring.rebased(base_ring.base().clone())?;
            self.base = merged;
            self.effects.note_learned_ring();
        }
        Ok(true)
    }

    /// Returns the donations that turn an `earlier` state into this one. `None` if more than donations
    /// differ.
    pub(crate) fn donations_since(&self, earlier: &IpamPhase) -> Option<Vec<Donation>> {
        let (universe, base, opinions) = match earlier {
            IpamPhase::Electing(_) => return None,
            IpamPhase::Founded(universe) => (&**universe, &Base::FirstSplit, &BTreeMap::new()),
            IpamPhase::Checkpointed(state) => (&state.universe, &state.base, &state.opinions),
        };

        let is_same_base = match (base, &self.base) {
            // The field `evidence` may differ between peers with the same checkpoint.
            (Base::Checkpoint(one), Base::Checkpoint(other)) => {
                one.checkpoint == other.checkpoint && one.signatures == other.signatures
            }
            (one, other) => one == other,
        };
        let has_removals = !universe.removals.is_empty() || !self.decisions.is_empty();
        if !is_same_base || *opinions != self.opinions || has_removals || universe.founding != self.founding {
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
