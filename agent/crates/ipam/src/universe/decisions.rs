//! Removes peers together with agents of the release a583988, which read no checkpoints.
//!
//! Those agents sign a [`Decision`] if they miss the peer that it removes, and apply it once most owners have signed. Of two
//! decisions about one peer they keep the one with more signatures. This module does the same. It does not join their vote on
//! the heir: it makes the peer that requests the removal the heir. The first checkpoint replaces all decisions.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;
use weave_proto::peer::ipam::{Decision, MAX_ACKNOWLEDGEMENTS, Removal, RemovalOpinion, Signature};

use super::Universe;
use crate::paxos::majority;
use crate::rejection::Rejection;
use crate::ring::heirs_of;

/// The number of signatures that is enough in a mesh of any size.
const MAX_REQUIRED_SIGNATURES: usize = MAX_ACKNOWLEDGEMENTS / 2;

impl Universe {
    pub(super) fn restore_decisions(&mut self, stored: BTreeMap<PeerName, Removal>) {
        for (peer, removal) in stored {
            match removal {
                Removal::Decided(decision) => drop(self.decisions.insert(peer, decision)),
                Removal::Pending(opinions) => {
                    self.requests.extend(likely_heir(&opinions).map(|it| (peer, it)))
                }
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
            match removal {
                Removal::Decided(decision) => {
                    if let Err(rejection) = self.merge_decision(peer, decision) {
                        refused.get_or_insert(rejection);
                    }
                }
                Removal::Pending(opinions) => {
                    if let Some(heir) = likely_heir(opinions).filter(|_| self.is_mixed()) {
                        self.requests.entry(peer).or_insert(heir);
                    }
                }
            }
        }
        self.apply_decisions()
    }

    fn merge_decision(&mut self, peer: PeerName, theirs: &Decision) -> Result<(), Rejection> {
        let (heir, ours) = (theirs.heir, self.decisions.get(&peer));
        let same = ours.filter(|ours| ours.heir == heir);
        let is_forged = |(by, signature): &(&PeerName, &Signature)| {
            same.and_then(|ours| ours.acknowledged.get(by)) != Some(signature)
                && !self.notary.has_acknowledged(**by, peer, heir, signature)
        };
        if let Some((&by, _)) = theirs.acknowledged.iter().find(is_forged) {
            return Err(Rejection::Forged { by, what: "a removal" });
        }
        let mut both = theirs.clone();
        // A new peer cannot count the signatures of owners that were removed since.
        let is_new = self.is_new() && !self.presence.reaches(peer);
        both.in_force &= is_new || self.presence.is_away(peer);
        match (same, ours) {
            (Some(ours), _) => {
                both.acknowledged.extend(&ours.acknowledged);
                both.in_force |= ours.in_force;
            }
            (None, Some(ours)) if self.weight(ours) > self.weight(theirs) => both = ours.clone(),
            (None, _) => {}
        }
        let is_valid = !theirs.acknowledged.is_empty() && heir != peer;
        let by = || theirs.acknowledged.keys().copied().collect();
        let both = self.review(peer, both).filter(|_| is_valid).ok_or_else(|| Rejection::Removal {
            peer,
            heir,
            by: by(),
        })?;
        self.effects.peer_is_behind |= both != *theirs;
        self.effects.learned |= self.decisions.insert(peer, both.clone()) != Some(both);
        Ok(())
    }

    /// Turns requests into decisions, and applies the rules to the open ones again, because peers come and go.
    pub(super) fn review_decisions(&mut self) {
        let is_due = |peer: &PeerName| self.presence.is_away(*peer) && !self.decisions.contains_key(peer);
        let due = self.requests.iter().filter(|(peer, _)| is_due(peer) && self.is_mixed());
        let new = due
            .map(|(peer, &heir)| (*peer, Decision { heir, in_force: false, acknowledged: BTreeMap::new() }));
        let open = self.decisions.iter().filter(|(_, it)| !it.in_force).map(|(peer, it)| (*peer, it.clone()));
        for (peer, decision) in new.chain(open).collect::<Vec<_>>() {
            let reviewed = self.review(peer, decision);
            self.effects.changed |= self.decisions.remove(&peer) != reviewed;
            self.decisions.extend(reviewed.map(|reviewed| (peer, reviewed)));
            self.apply_decisions();
        }
    }

    /// Signs the decision if this peer may, and sets whether it is in force. Returns `None` if it is void.
    fn review(&self, peer: PeerName, mut decision: Decision) -> Option<Decision> {
        let (me, heir, owners) = (self.notary.me, decision.heir, self.ring.owners());
        let sign = |decision: &mut Decision| {
            decision.acknowledged.entry(me).or_insert_with(|| self.notary.acknowledge(peer, heir));
        };
        // No peer inherits from itself.
        if self.presence.is_away(peer) && heirs_of(self.ring.heirs(), heir).last() != Some(peer) {
            sign(&mut decision);
        }
        let (requested, has_signed) =
            (self.requested(), |by: &PeerName| decision.acknowledged.contains_key(by));
        let is_dropped = |owner: &PeerName| *owner == peer || requested.contains_key(owner);
        let staying: Vec<_> = owners.iter().filter(|owner| !is_dropped(owner)).collect();
        let signed = staying.iter().filter(|owner| has_signed(owner)).count();
        if !self.presence.reaches(peer) {
            let needed = majority(staying.len()).min(staying.len()).min(MAX_REQUIRED_SIGNATURES);
            decision.in_force |= self.presence.is_away(peer) && signed >= needed;
        } else if !decision.in_force {
            let may_have_been_away = !self.presence.is_steady() || self.presence.was_away(peer);
            let is_proven = (has_signed(&peer) && signed > 0)
                || (may_have_been_away && self.missing_voters(has_signed, is_dropped).is_none());
            decision.in_force = is_proven.then_some(true)?;
        }
        if peer == me {
            sign(&mut decision);
        }
        // The same order as that of the older agents, so that all keep the same signatures.
        let rank = |by: PeerName| {
            (by == peer, self.founding.founders.contains(&by), owners.contains(&by), Reverse(by))
        };
        while decision.acknowledged.len() > MAX_ACKNOWLEDGEMENTS {
            let weakest = decision.acknowledged.keys().copied().min_by_key(|by| rank(*by))?;
            decision.acknowledged.remove(&weakest);
        }
        Some(decision)
    }

    /// Gives the addresses of removed peers to their heirs. Returns true if the ring has changed.
    fn apply_decisions(&mut self) -> bool {
        let heirs = self.heirs();
        if heirs == *self.ring.heirs() {
            return false;
        }
        let removed = self
            .ring
            .sizes()
            .into_iter()
            .filter_map(|(peer, size)| Some((peer, (heirs_of(&heirs, peer).last()?, size))));
        self.effects.removed.extend(removed);
        self.effects.ring_changed = true;
        self.ring.set_heirs(heirs)
    }

    fn heirs(&self) -> BTreeMap<PeerName, PeerName> {
        self.decisions.iter().filter(|(_, it)| it.in_force).map(|(peer, it)| (*peer, it.heir)).collect()
    }

    fn weight(&self, decision: &Decision) -> (usize, usize, PeerName) {
        let signers: BTreeSet<PeerName> = decision.acknowledged.keys().copied().collect();
        (signers.intersection(&self.founding.founders).count(), signers.len(), decision.heir)
    }
}

/// Returns the heir that the older agents are about to choose. `None` if none of them requests the removal.
fn likely_heir(opinions: &BTreeMap<PeerName, RemovalOpinion>) -> Option<PeerName> {
    let (requester, _) = opinions.iter().find(|(_, opinion)| opinion.asks)?;
    let accepted = opinions.values().filter_map(|opinion| opinion.vote.accepted.as_ref());
    Some(accepted.max_by_key(|accepted| accepted.ballot).map_or(*requester, |accepted| accepted.value.heir))
}
