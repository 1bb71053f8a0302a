//! Keeps the removals of a store from before 0.1.0 until the first checkpoint replaces them.
//!
//! That format has a [`Decision`] for each removed peer. It names the *heir*, which takes over the addresses, and has the
//! signatures of other owners. Agents make no new decisions. They pass on those that are in force, because the voters need the
//! same ring to agree on that checkpoint.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;
use weave_proto::peer::ipam::{Decision, Removal};

use super::Universe;
use crate::effects::Inheritance;
use crate::rejection::Rejection;
use crate::ring::heirs_of;

impl Universe {
    /// Restores the finished removals. If this peer waited for one, it requests that removal again.
    pub(super) fn restore_decisions(&mut self, stored: BTreeMap<PeerName, Removal>) {
        let me = self.notary.me;
        for (peer, removal) in stored {
            let is_requested = match &removal {
                Removal::Decided(decision) => !decision.in_force && decision.heir == me,
                Removal::Pending(opinions) => opinions.get(&me).is_some_and(|mine| mine.asks),
            };
            if is_requested {
                self.requests.insert(peer);
            } else if let Removal::Decided(decision @ Decision { in_force: true, .. }) = removal {
                self.decisions.insert(peer, decision);
            }
        }
        self.ring.set_heirs(self.heirs());
    }

    /// Merges the removals of another peer. Returns true if the ring has changed. Sets `refused` if one is not proven.
    pub(super) fn merge_decisions(
        &mut self,
        theirs: &BTreeMap<PeerName, Removal>,
        refused: &mut Option<Rejection>,
    ) -> bool {
        if theirs.is_empty() && self.decisions.is_empty() {
            return false;
        }
        let members = self.ring.members();
        self.effects.peer_is_behind |=
            self.decisions.keys().any(|it| members.contains(it) && !theirs.contains_key(it));
        for (&peer, removal) in theirs.iter().filter(|(peer, _)| members.contains(peer)) {
            if let Removal::Decided(decision) = removal
                && decision.in_force
                && let Err(rejection) = self.merge_decision(peer, decision)
            {
                refused.get_or_insert(rejection);
            }
        }
        self.apply_decisions()
    }

    fn merge_decision(&mut self, peer: PeerName, theirs: &Decision) -> Result<(), Rejection> {
        if let Some(ours) = self.decisions.get(&peer)
            && (ours.heir == theirs.heir || self.rank(ours) > self.rank(theirs))
        {
            return Ok(());
        }
        self.check_signatures(peer, theirs)?;
        // A peer that has just gone may only be restarting. A neighbour sends the decision again later.
        if self.presence.reaches(peer) || self.presence.is_away(peer) || self.owns_nothing() {
            self.decisions.insert(peer, theirs.clone());
            self.effects.learned = true;
        }
        Ok(())
    }

    /// Checks that the signatures are genuine. If the removed peer is in reach, they must also be those of most voters.
    fn check_signatures(&self, peer: PeerName, decision: &Decision) -> Result<(), Rejection> {
        let Decision { heir, ref acknowledged, .. } = *decision;
        for (&by, signature) in acknowledged {
            if !self.notary.has_acknowledged(by, peer, heir, signature) {
                return Err(Rejection::Forged { by, what: "a removal" });
            }
        }
        // If this peer has been connected and has reached the removed one all the time, no signatures can prove that it was
        // gone.
        let may_have_been_away = !self.presence.is_steady() || self.presence.was_away(peer);
        let missing_voters = self.missing_voters(|by| acknowledged.contains_key(by), |owner| *owner == peer);
        let is_proven = !self.presence.reaches(peer) || (may_have_been_away && missing_voters.is_empty());
        if is_proven && !acknowledged.is_empty() && heir != peer {
            return Ok(());
        }
        Err(Rejection::Removal { peer, heir, by: acknowledged.keys().copied().collect() })
    }

    /// Gives the addresses of removed peers to their heirs. Returns true if the ring has changed.
    fn apply_decisions(&mut self) -> bool {
        let heirs = self.heirs();
        if heirs == *self.ring.heirs() {
            return false;
        }
        for (peer, addresses) in self.ring.sizes() {
            if let Some(heir) = heirs_of(&heirs, peer).last() {
                self.effects.removed.insert(peer, Inheritance { heir, addresses });
            }
        }
        self.effects.ring_changed = true;
        self.ring.set_heirs(heirs)
    }

    fn heirs(&self) -> BTreeMap<PeerName, PeerName> {
        self.decisions.iter().map(|(peer, it)| (*peer, it.heir)).collect()
    }

    /// Returns the rank of a decision among those about one peer. All peers keep the one with the highest.
    fn rank(&self, decision: &Decision) -> (usize, usize, PeerName) {
        let signers: BTreeSet<PeerName> = decision.acknowledged.keys().copied().collect();
        (signers.intersection(&self.founding.founders).count(), signers.len(), decision.heir)
    }
}
