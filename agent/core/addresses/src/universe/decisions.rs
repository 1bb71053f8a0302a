//! Keeps the removals of a store from before 0.1.0 until the first checkpoint replaces them.
//!
//! That format has a [`Decision`] for each removed peer. It names the *heir*, which takes over the addresses,
//! and has the signatures of other owners. Agents make no new decisions. They pass on those that are in
//! force, because the voters need the same ring to agree on that checkpoint.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;
use weave_proto::peer::ipam::{Decision, Removal};

use super::Universe;
use super::consent::Motion;
use crate::effects::Inheritance;
use crate::rejection::{Rejection, Statement};
use crate::ring::heirs_of;

/// The result of [`Universe::merge_decisions`].
#[derive(Debug, Default)]
pub(super) struct MergedDecisions {
    /// Addresses have passed to an heir.
    pub(super) ring_changed: bool,
    /// The error of the first removal that is not proven.
    pub(super) rejection: Option<Rejection>,
}

/// Orders the decisions about one peer, by these fields in turn. All peers keep the highest decision.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DecisionRank {
    signatures_of_founders: usize,
    signatures: usize,
    /// Breaks a tie.
    heir: PeerName,
}

impl Universe {
    /// Restores the finished removals. If this peer waited for one, it requests that removal again.
    pub(super) fn restore_decisions(&mut self, stored: BTreeMap<PeerName, Removal>) {
        let me = self.notary.me;
        for (peer, removal) in stored {
            match removal {
                Removal::Decided(decision) if decision.in_force => {
                    self.decisions.insert(peer, decision);
                }
                Removal::Decided(decision) => {
                    if decision.heir == me {
                        self.requests.insert(peer);
                    }
                }
                Removal::Pending(opinions) => {
                    if opinions.get(&me).is_some_and(|mine| mine.asks) {
                        self.requests.insert(peer);
                    }
                }
            }
        }
        self.ring.set_heirs(self.heirs());
    }

    /// Merges the removals of another peer, and gives the addresses of the removed peers to their heirs.
    pub(super) fn merge_decisions(&mut self, theirs: &BTreeMap<PeerName, Removal>) -> MergedDecisions {
        if theirs.is_empty() && self.decisions.is_empty() {
            return MergedDecisions::default();
        }

        let members = self.ring.owners_and_removed();
        self.effects.peer_is_behind |=
            self.decisions.keys().any(|peer| members.contains(peer) && !theirs.contains_key(peer));

        let mut rejection = None;
        for (&peer, removal) in theirs {
            let Removal::Decided(decision) = removal else { continue };
            if !decision.in_force || !members.contains(&peer) {
                continue;
            }
            if let Err(error) = self.merge_decision(peer, decision) {
                rejection.get_or_insert(error);
            }
        }

        let heirs = self.heirs();
        let ring_changed = heirs != *self.ring.heirs();
        if ring_changed {
            self.pass_to_heirs(heirs);
        }
        MergedDecisions { ring_changed, rejection }
    }

    /// Keeps another peer's decision to remove `peer`, if it is proven. It replaces a known decision only if
    /// it names another heir and ranks higher.
    fn merge_decision(&mut self, peer: PeerName, theirs: &Decision) -> Result<(), Rejection> {
        if let Some(ours) = self.decisions.get(&peer)
            && (ours.heir == theirs.heir || self.rank(ours) > self.rank(theirs))
        {
            return Ok(());
        }
        self.check_proof(peer, theirs)?;

        // A peer that has just gone may only be restarting. A neighbour sends the decision again later.
        // If this peer owns nothing, it has nothing to lose, and trusts the sender.
        let has_just_gone = !self.presence.reaches(peer) && !self.presence.is_away(peer);
        if !has_just_gone || self.owns_nothing() {
            self.decisions.insert(peer, theirs.clone());
            self.effects.learned = true;
        }
        Ok(())
    }

    /// Checks that a decision has genuine signatures, and that the removed peer is not its own heir. If that
    /// peer is in reach, the signatures must also prove that it was gone.
    fn check_proof(&self, peer: PeerName, decision: &Decision) -> Result<(), Rejection> {
        let heir = decision.heir;
        let signatures = &decision.acknowledged;
        for (&by, signature) in signatures {
            if !self.notary.verify_acknowledgement(by, peer, heir, signature) {
                return Err(Rejection::Forged { by, statement: Statement::Removal });
            }
        }

        if signatures.is_empty() || heir == peer || !self.is_absence_proven(peer, decision) {
            return Err(Rejection::Removal { peer, heir, by: signatures.keys().copied().collect() });
        }
        Ok(())
    }

    /// Returns true if `peer` is out of reach, or if most voters have signed that it was.
    fn is_absence_proven(&self, peer: PeerName, decision: &Decision) -> bool {
        if !self.presence.reaches(peer) {
            return true;
        }
        // If this peer has been connected and has reached the removed one all the time, no signatures can
        // prove that it was gone.
        if self.presence.is_steady() && !self.presence.was_away(peer) {
            return false;
        }
        let signers = decision.acknowledged.keys().copied().collect();
        let motion = Motion { signers, dropped: BTreeSet::from([peer]), newcomers: BTreeSet::new() };
        self.count_votes(&motion).is_acceptable()
    }

    /// Gives the addresses of removed peers to their heirs.
    fn pass_to_heirs(&mut self, heirs: BTreeMap<PeerName, PeerName>) {
        for (peer, addresses) in self.ring.sizes() {
            if let Some(heir) = heirs_of(&heirs, peer).last() {
                self.effects.removed.insert(peer, Inheritance { heir, addresses });
            }
        }
        self.effects.ring_changed = true;
        self.ring.set_heirs(heirs);
    }

    /// Returns the heir of each removed peer.
    fn heirs(&self) -> BTreeMap<PeerName, PeerName> {
        self.decisions.iter().map(|(peer, decision)| (*peer, decision.heir)).collect()
    }

    fn rank(&self, decision: &Decision) -> DecisionRank {
        let signers = decision.acknowledged.keys();
        DecisionRank {
            signatures_of_founders: signers.filter(|signer| self.founding.founders.contains(signer)).count(),
            signatures: decision.acknowledged.len(),
            heir: decision.heir,
        }
    }
}
