//! The vote on the next checkpoint: single-decree [Paxos](paxos).
//!
//! Each peer gossips one signed [`Opinion`], with its requests for removals and its vote. The voters are the
//! oldest owners. They remove only owners that are *away*: out of reach for some seconds. The peer that
//! requested the removal is the *heir*, and gets the addresses.
//!
//! A checkpoint may replace voters. As in Raft's joint consensus, it needs a majority of its own voters and a
//! majority of the former ones that it keeps. So two checkpoints with one number have a common voter, unless
//! one removes most voters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::Rng;
use weave_proto::PeerName;
use weave_proto::peer::checkpoint::{Checkpoint, Opinion, SignedCheckpoint, Stance};
use weave_proto::peer::ipam::{Accepted, Vote};

use super::{BaseChange, Universe, VOTERS};
use crate::paxos::{self, Promise, Proposer, Votes, majority};
use crate::ring::MalformedRing;

/// How long the first voter waits before it opens a ballot. Requests of one command arrive in this time, and
/// get one checkpoint.
const PROPOSAL_DELAY: Duration = Duration::from_millis(500);

/// How many numbers a checkpoint skips if most voters are gone. So it is later than any that they made before
/// they went.
pub(super) const FORCED_SKIP: u64 = 256;

/// How far a ballot's round may be above those of the other voters. Otherwise one malicious voter could use
/// up all numbers.
const MAX_ROUND_LEAD: u64 = 1 << 32;

/// The peers to remove, each with its heir.
pub(super) type Heirs = BTreeMap<PeerName, PeerName>;

impl Universe {
    /// Updates this peer's opinion. Adopts the checkpoint that it has accepted, if that is chosen. Fails if
    /// the chosen checkpoint is malformed, which happens when checkpoint numbers have run out.
    pub(super) fn vote(&mut self, rng: &mut impl Rng) -> Result<BaseChange, MalformedRing> {
        self.update_own_opinion(rng);

        let Some(signed) = self.chosen() else { return Ok(BaseChange::Kept) };
        let ring = self.ring.rebased(signed.checkpoint.clone())?;
        self.adopt(signed, ring);
        self.effects.changed = true;
        Ok(BaseChange::Replaced)
    }

    /// Signs a new version of this peer's opinion, if its requests or its vote have changed.
    fn update_own_opinion(&mut self, rng: &mut impl Rng) {
        let me = self.notary.me;
        let last_version = self.opinions.get(&me).map_or(0, |opinion| opinion.version);
        let before = self.opinions.get(&me).map(|opinion| opinion.stance.clone()).unwrap_or_default();
        let mut mine = Stance { removes: self.requests.clone(), yields: self.yields(), ..before.clone() };
        self.take_part(&mut mine.vote, rng);
        if mine != before {
            let opinion =
                self.notary.sign_opinion(self.checkpoint_number(), last_version.saturating_add(1), mine);
            self.opinions.insert(me, opinion);
            self.effects.changed = true;
        }
    }

    /// Promises, accepts and proposes, if this peer is a voter.
    fn take_part(&mut self, mine: &mut Vote<Checkpoint>, rng: &mut impl Rng) {
        let me = self.notary.me;
        let now = self.presence.now;
        let heirs = self.due_removals();
        let is_due = self.needs_checkpoint(&heirs);
        if !is_due && self.opinions.is_empty() {
            return;
        }

        let voters = self.voters_after(&heirs);
        let Some(rank) = voters.iter().position(|voter| *voter == me) else { return };
        let promise =
            paxos::follow(mine, &self.other_votes(&voters, mine), |proposal| self.may_accept(proposal));
        if promise == Promise::Raised {
            self.proposer.yield_to_others(rng, now);
        }
        if !is_due || !self.is_quorum(&voters, |voter| self.presence.reaches(*voter)) {
            self.proposer = Proposer::default();
            return;
        }

        // A proposal may become outdated, so a proposer also repeats its own ballot.
        let turn = self.proposer.schedule_turn(rank, PROPOSAL_DELAY, now);
        if turn <= now {
            paxos::open_ballot(mine, me);
            self.proposer.yield_to_others(rng, now);
        }
        paxos::propose(mine, me, &self.other_votes(&voters, mine), |promises| {
            self.proposal(&voters, promises, &heirs)
        });
    }

    /// Returns the requested removals of peers that are away. Returns none unless most of the remaining
    /// owners are in reach, because otherwise this peer may be the one that is cut off.
    fn due_removals(&self) -> Heirs {
        let mut heirs = self.requested_removals();
        if heirs.is_empty() {
            return heirs;
        }
        let mut staying = self.electors();
        staying.retain(|owner| !heirs.contains_key(owner));
        if !is_majority(&staying, |owner| self.presence.reaches(*owner)) {
            return Heirs::new();
        }
        heirs.retain(|peer, heir| self.presence.is_away(*peer) && self.presence.reaches(*heir));
        heirs
    }

    /// Returns the owners out of reach, of which more must return before the voters can remove these `peers`.
    pub(crate) fn awaited_for_removal(&self, peers: &BTreeSet<PeerName>) -> BTreeSet<PeerName> {
        let is_present = |owner: &PeerName| self.presence.reaches(*owner);
        let mut needed = self.electors();
        needed.retain(|owner| !peers.contains(owner));
        // A removal needs most of the remaining owners in reach, and then a quorum of the oldest ones.
        if is_majority(&needed, is_present) {
            needed.truncate(VOTERS);
            if self.is_quorum(&needed, is_present) {
                return BTreeSet::new();
            }
        }
        needed.into_iter().filter(|owner| !is_present(owner)).collect()
    }

    /// Returns true if `peer` votes on the checkpoint that this peer would propose now.
    pub(super) fn is_next_voter(&self, peer: PeerName) -> bool {
        self.voters_after(&self.due_removals()).contains(&peer)
    }

    /// Returns the voters of a checkpoint with these removals.
    fn voters_after(&self, heirs: &Heirs) -> Vec<PeerName> {
        let mut voters = self.electors();
        voters.retain(|owner| !heirs.contains_key(owner));
        // An heir that owns nothing yet becomes the youngest owner.
        for &heir in heirs.values() {
            if self.presence.may_vote(heir) && !voters.contains(&heir) {
                voters.push(heir);
            }
        }
        voters.truncate(VOTERS);
        voters
    }

    fn voters_of(&self, checkpoint: &Checkpoint) -> Vec<PeerName> {
        let owners = checkpoint.owners.iter().map(|owner| owner.name);
        owners.filter(|owner| self.presence.may_vote(*owner)).take(VOTERS).collect()
    }

    /// Returns true if both majorities of the joint consensus agree: most of the new `voters`, and most of
    /// the present voters that stay among them.
    fn is_quorum(&self, voters: &[PeerName], agrees: impl Fn(&PeerName) -> bool) -> bool {
        let mut former = self.current_voters();
        former.retain(|voter| voters.contains(voter));
        is_majority(voters, &agrees) && is_majority(&former, &agrees)
    }

    /// Returns the votes of the other voters. Leaves out a vote whose round is more than [`MAX_ROUND_LEAD`]
    /// ahead of the rest, because following it could use up all rounds.
    fn other_votes(&self, voters: &[PeerName], mine: &Vote<Checkpoint>) -> Votes<'_, Checkpoint> {
        let mut votes = Votes::new();
        for &voter in voters {
            if voter != self.notary.me
                && let Some(opinion) = self.opinions.get(&voter)
            {
                votes.insert(voter, &opinion.stance.vote);
            }
        }

        // One voter may be malicious. So the limit rises only with the own round, or with one that both other
        // voters have reached.
        let shared = if votes.len() > 1 { votes.values().map(|vote| round(vote)).min() } else { None };
        let highest = shared.unwrap_or(0).max(round(mine)).saturating_add(MAX_ROUND_LEAD);
        votes.retain(|_, vote| round(vote) <= highest);
        votes
    }

    /// Returns true if the voters of the checkpoint are the oldest owners that it keeps, in their order.
    fn keeps_oldest_as_voters(&self, checkpoint: &Checkpoint) -> bool {
        let staying: BTreeSet<PeerName> = checkpoint.owners.iter().map(|owner| owner.name).collect();
        let oldest = self.electors().into_iter().filter(|owner| staying.contains(owner));
        // If too few owners stay, new owners take the remaining places, which are not compared.
        oldest.zip(self.voters_of(checkpoint)).all(|(oldest, voter)| oldest == voter)
    }

    /// Returns true if the checkpoint takes addresses only from peers that are away and to be removed, and
    /// keeps the order of the voters. Its number must be later by at most [`FORCED_SKIP`]. A checkpoint that
    /// this peer has accepted before stays acceptable, because it may have been chosen.
    fn may_accept(&self, checkpoint: &Checkpoint) -> bool {
        let accepted = self.opinions.get(&self.notary.me).and_then(|mine| mine.stance.vote.accepted.as_ref());
        if accepted.is_some_and(|accepted| accepted.value == *checkpoint) {
            return true;
        }

        let lead = checkpoint.number.saturating_sub(self.checkpoint_number());
        if !(1..=FORCED_SKIP).contains(&lead) || !self.keeps_oldest_as_voters(checkpoint) {
            return false;
        }

        // A malformed proposal gets no vote. Its proposer may be malicious.
        let Ok(next) = self.ring.rebased(checkpoint.clone()) else { return false };
        let requested = self.requested_removals();
        let losers = self.ring.losers(&next);
        losers.iter().all(|peer| self.presence.is_away(*peer) && requested.contains_key(peer))
    }

    /// Returns what to propose in this peer's open ballot, or `None` if it may propose nothing yet.
    ///
    /// Paxos must repeat an earlier proposal that may have been chosen. But the voters no longer accept one
    /// that removes a peer which has returned. Such a proposal is dropped as soon as their promises show that
    /// it was not chosen.
    fn proposal(
        &self,
        voters: &[PeerName],
        promises: &Votes<'_, Checkpoint>,
        heirs: &Heirs,
    ) -> Option<Checkpoint> {
        if !self.is_quorum(voters, |voter| promises.contains_key(voter)) {
            return None;
        }
        let is_given_up = |voter: &PeerName| heirs.contains_key(voter) || !self.ring.owners().contains(voter);
        for Accepted { value: earlier, .. } in paxos::proposals(promises) {
            let its_voters = self.voters_of(earlier);
            let may_have_accepted = |voter: &PeerName| match promises.get(voter) {
                Some(vote) => vote.accepted.as_ref().is_some_and(|accepted| accepted.value == *earlier),
                None => !is_given_up(voter),
            };
            // The proposal may have been chosen, so no other one is allowed.
            if self.is_quorum(&its_voters, may_have_accepted) {
                return if self.may_accept(earlier) { Some(earlier.clone()) } else { None };
            }
            // A voter that is removed, or is to be removed, may have completed the proposal's majority. Then
            // the proposal is repeated if it can still be chosen.
            let may_have_had_quorum =
                self.is_quorum(&its_voters, |voter| may_have_accepted(voter) || is_given_up(voter));
            let can_get_quorum = self.is_quorum(&its_voters, |voter| promises.contains_key(voter));
            if may_have_had_quorum && can_get_quorum && self.may_accept(earlier) {
                return Some(earlier.clone());
            }
        }
        Some(self.next_checkpoint(heirs))
    }

    /// Returns the checkpoint that this peer has accepted, if a quorum has accepted it in the same ballot.
    fn chosen(&self) -> Option<SignedCheckpoint> {
        let mine = self.opinions.get(&self.notary.me)?.stance.vote.accepted.as_ref()?;
        let mut signatures = BTreeMap::new();
        for (&by, Opinion { stance, .. }) in &self.opinions {
            if stance.vote.accepted.as_ref() == Some(mine)
                && let Some(approval) = stance.approval
            {
                signatures.insert(by, approval);
            }
        }

        let is_chosen = self.is_quorum(&self.voters_of(&mine.value), |voter| signatures.contains_key(voter));
        if !is_chosen {
            return None;
        }
        Some(SignedCheckpoint { checkpoint: mine.value.clone(), signatures, evidence: self.evidence() })
    }
}

/// Returns true if most of the `peers` agree. An empty group agrees, too: otherwise no checkpoint could
/// remove all former voters.
pub(super) fn is_majority(peers: &[PeerName], agrees: impl Fn(&PeerName) -> bool) -> bool {
    peers.is_empty() || peers.iter().filter(|peer| agrees(peer)).count() >= majority(peers.len())
}

/// Returns the highest round that the vote contains.
fn round(vote: &Vote<Checkpoint>) -> u64 {
    let accepted = vote.accepted.as_ref().map(|accepted| accepted.ballot);
    vote.promised.max(accepted).map_or(0, |ballot| ballot.round)
}
