//! Finds the peers whose consent a checkpoint lacks, by its signatures and by what this peer has seen itself.
//!
//! Signatures alone protect nobody, because a malicious member can invent owners, and these become voters in
//! time. So a peer that has stayed connected also checks who loses addresses. Each such owner must have been
//! *away* (out of reach for some seconds), or must consent: by signing, or by [yielding](super::adoption).
//! A peer is *steady* if it has been connected for long enough to know [who was away](super::presence).

use std::collections::BTreeSet;

use weave_proto::PeerName;
use weave_proto::peer::checkpoint::SignedCheckpoint;

use super::{Universe, VOTERS};
use crate::paxos::majority;
use crate::ring::Ring;

/// Whether this peer can accept a checkpoint or a removal.
#[derive(Debug)]
pub(super) enum Judgement {
    /// It has all the consent that this peer can check.
    Approved,
    /// This peer knows too little to judge it, and loses nothing by it.
    Trusted,
    /// It lacks the consent of these peers.
    Opposed(BTreeSet<PeerName>),
}

impl Judgement {
    pub(super) const fn is_acceptable(&self) -> bool {
        matches!(self, Self::Approved | Self::Trusted)
    }
}

/// A checkpoint or a removal, as far as it matters for counting the votes.
pub(super) struct Motion {
    pub(super) signers: BTreeSet<PeerName>,
    /// The owners that it does not keep.
    pub(super) dropped: BTreeSet<PeerName>,
    /// Those of the `dropped` that have become owners only after it, and so could not sign it.
    pub(super) newcomers: BTreeSet<PeerName>,
}

/// How a voter counts for a [`Motion`].
#[derive(Debug, Clone, Copy)]
enum Consent {
    Given,
    Missing,
    /// The voter counts neither for nor against.
    Abstained,
}

/// The consent of one group of voters.
#[derive(Default)]
struct Tally {
    signers: usize,
    missing: BTreeSet<PeerName>,
}

impl Tally {
    fn add(&mut self, voter: PeerName, consent: Consent) {
        match consent {
            Consent::Given => self.signers += 1,
            Consent::Missing => {
                self.missing.insert(voter);
            }
            Consent::Abstained => {}
        }
    }

    fn have_all_abstained(&self) -> bool {
        self.signers == 0 && self.missing.is_empty()
    }

    fn into_judgement(self) -> Judgement {
        let has_majority = self.signers >= majority(self.signers + self.missing.len());
        if has_majority { Judgement::Approved } else { Judgement::Opposed(self.missing) }
    }
}

impl Universe {
    /// Decides whether this peer can adopt the checkpoint. `next` is its ring.
    pub(super) fn judge(&self, signed: &SignedCheckpoint, next: &Ring) -> Judgement {
        if self.owns_nothing() {
            return Judgement::Trusted;
        }
        if self.outnumbers(next) {
            return Judgement::Opposed(self.present_owners());
        }
        if self.trusts_as_outside_machine(next) {
            return Judgement::Trusted;
        }

        let staying: BTreeSet<PeerName> = signed.checkpoint.owners.iter().map(|owner| owner.name).collect();
        let dropped = self.ring.owners() - &staying;
        let mut newcomers = dropped.clone();
        newcomers.retain(|peer| self.ring.is_owner_only_since(*peer, signed.checkpoint.number));
        let signers = signed.signatures.keys().copied().collect();
        let votes = self.count_votes(&Motion { signers, dropped, newcomers });
        if !votes.is_acceptable() {
            return votes;
        }
        self.judge_losses(signed, &staying, next)
    }

    /// Checks that each owner that loses addresses in `next` was away or consents.
    fn judge_losses(
        &self,
        signed: &SignedCheckpoint,
        staying: &BTreeSet<PeerName>,
        next: &Ring,
    ) -> Judgement {
        let has_signed = |peer: &PeerName| signed.signatures.contains_key(peer);
        // A peer that has just returned cannot judge who was away. One that has signed has judged already.
        if !self.presence.is_steady() || has_signed(&self.notary.me) {
            return Judgement::Approved;
        }

        // Most voters have signed. But this peer was not away, so it knows who else was present and must
        // consent to its loss. Addresses from a revoked peer need no consent: it may have given them away
        // behind a partition, unknown to the voters.
        let removed_revoked = self.presence.revoked() - staying;
        let mut losers = self.ring.losers_except_through(&removed_revoked, next);
        losers.retain(|peer| !self.presence.was_away(*peer) && !has_signed(peer) && !self.has_yielded(*peer));
        if losers.is_empty() { Judgement::Approved } else { Judgement::Opposed(losers) }
    }

    /// Returns true if this peer is a machine outside the cluster that has just returned, and `next` leaves
    /// it its addresses. It may have missed generations of Nodes, so it cannot tell who the voters are.
    fn trusts_as_outside_machine(&self, next: &Ring) -> bool {
        let me = self.notary.me;
        !self.presence.may_vote(me) && !self.presence.is_steady() && !self.ring.losers(next).contains(&me)
    }

    /// Returns true if `next` is the ring of a smaller mesh that was cut off from this one: it has fewer
    /// owners, and lists none of the present ones, neither as an owner nor as removed.
    pub(super) fn outnumbers(&self, next: &Ring) -> bool {
        let present = self.present_owners();
        let is_known = next.base().removed.iter().any(|(peer, _)| present.contains(peer));
        // Machines outside a cluster cannot make the checkpoint that would overtake the other one.
        let has_voter = present.iter().any(|owner| self.presence.may_vote(*owner));
        has_voter && !is_known && present.is_disjoint(next.owners()) && present.len() > next.owners().len()
    }

    /// Returns the owners that are not away.
    fn present_owners(&self) -> BTreeSet<PeerName> {
        self.ring.owners().iter().copied().filter(|owner| !self.presence.is_away(*owner)).collect()
    }

    /// Approves the motion if most voters have signed it, or if all owners abstain.
    ///
    /// A peer that was away cannot know who the voters are now. But the oldest owners that it knows are
    /// voters, unless they were removed.
    pub(super) fn count_votes(&self, motion: &Motion) -> Judgement {
        let mut owners = self.electors();
        let is_gone = |peer: &PeerName| motion.dropped.contains(peer) && self.presence.is_away(*peer);
        // If one of the three oldest owners is gone, its place may have gone to an owner that this peer does
        // not know.
        let knows_voters = owners.iter().take(VOTERS).filter(|peer| !is_gone(peer)).count() == VOTERS;
        owners.retain(|peer| !is_gone(peer));

        // If all of the oldest owners abstain, the next oldest decide.
        for group in owners.chunks(VOTERS) {
            let mut tally = Tally::default();
            for &voter in group {
                let consent = if motion.dropped.contains(&voter) {
                    self.consent_of_dropped(voter, motion)
                } else if motion.signers.contains(&voter) {
                    Consent::Given
                } else if self.may_be_outside(voter) || (!knows_voters && self.is_returning_self(voter)) {
                    Consent::Abstained
                } else {
                    Consent::Missing
                };
                tally.add(voter, consent);
            }
            if !tally.have_all_abstained() {
                return tally.into_judgement();
            }
        }
        Judgement::Approved
    }

    /// A voter that consents to its own removal, or came too late to sign, leaves the vote to the others.
    fn consent_of_dropped(&self, voter: PeerName, motion: &Motion) -> Consent {
        if motion.signers.contains(&voter) || self.has_yielded(voter) || motion.newcomers.contains(&voter) {
            Consent::Abstained
        } else {
            Consent::Missing
        }
    }

    /// Returns true if this peer is outside the cluster, and `voter` is away. This peer cannot tell whether
    /// such an owner is outside, too, and will never sign.
    fn may_be_outside(&self, voter: PeerName) -> bool {
        !self.presence.may_vote(self.notary.me) && self.presence.is_away(voter)
    }

    /// Returns true if `voter` is this peer, and has just returned. It may have been no voter meanwhile.
    fn is_returning_self(&self, voter: PeerName) -> bool {
        voter == self.notary.me && !self.presence.is_steady()
    }

    /// Returns true if `peer` has just returned, and so does not object to a later checkpoint.
    fn has_yielded(&self, peer: PeerName) -> bool {
        if peer == self.notary.me {
            return !self.presence.is_steady();
        }
        self.opinions.get(&peer).is_some_and(|opinion| opinion.stance.yields)
    }
}
