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
use weave_proto::peer::checkpoint::{
    Base, Checkpoint, MAX_ENTRIES, MAX_EVIDENCE, Opinion, SignedCheckpoint, Stance,
};
use weave_proto::peer::ipam::{Accepted, Donation, MAX_DONATIONS, Signature, Vote};

use super::{Universe, VOTERS};
use crate::paxos::{self, Proposer, Votes, majority};
use crate::rejection::Rejection;

/// How long the first voter waits before it opens a ballot. Requests of one command arrive in this time, and
/// get one checkpoint.
const PROPOSAL_DELAY: Duration = Duration::from_millis(500);

/// The number of donations that make the first checkpoint due. Each node that joins gets one, so most meshes
/// start without a vote.
const DONATIONS_BEFORE_FIRST: usize = 256;
/// The number of donations that make a later checkpoint due.
const DONATIONS_BEFORE_NEXT: usize = 64;
/// A vote takes time for each owner. So a checkpoint also waits for one donation per this many owners.
const OWNERS_PER_DONATION: usize = 4;

/// How many numbers a checkpoint skips if most voters are gone. So it is later than any that they made before
/// they went.
pub(super) const FORCED_SKIP: u64 = 256;

/// How many removed peers a checkpoint lists, and how many donations it keeps as evidence, unless it adds
/// more itself.
const MAX_REMEMBERED: usize = 16;

/// How far a ballot's round may be above those of the other voters. Otherwise one malicious voter could use
/// up all numbers.
const MAX_ROUND_LEAD: u64 = 1 << 32;

/// The most names and entries in the opinions of peers that are no voters. An opinion itself counts as
/// [`OPINION_SIZE`].
const MAX_OPINIONS_SIZE: usize = 1 << 18;
/// The cost of an opinion without its lists, in the unit of [`MAX_OPINIONS_SIZE`]. It limits their number.
const OPINION_SIZE: usize = 256;

/// The peers to remove, each with its heir.
type Heirs = BTreeMap<PeerName, PeerName>;

impl Universe {
    /// Keeps the latest opinion of each peer.
    pub(super) fn merge_opinions(&mut self, theirs: BTreeMap<PeerName, Opinion>) -> Result<(), Rejection> {
        self.effects.peer_is_behind |= self
            .opinions
            .iter()
            .any(|(peer, ours)| theirs.get(peer).is_none_or(|theirs| precedence(theirs) < precedence(ours)));

        let mut total: usize = self.opinions.values().map(opinion_size).sum();
        for (peer, opinion) in theirs {
            if let Some(ours) = self.opinions.get(&peer) {
                let is_own_version = peer == self.notary.me && ours.version == opinion.version;
                if is_own_version || precedence(ours) >= precedence(&opinion) {
                    continue;
                }
            }

            let replaced = self.opinions.get(&peer).map_or(0, opinion_size);
            let new_total = total - replaced + opinion_size(&opinion);
            // Any member can send opinions, so their size is limited. Those of the voters are always kept, or
            // no vote could end.
            if new_total > MAX_OPINIONS_SIZE && !self.voters_after(&self.due_removals()).contains(&peer) {
                continue;
            }

            if !self.notary.has_opinion(peer, self.checkpoint_number(), &opinion) {
                return Err(Rejection::Forged { by: peer, what: "a vote" });
            }
            self.opinions.insert(peer, opinion);
            total = new_total;
            self.effects.learned = true;
        }
        Ok(())
    }

    /// Updates this peer's opinion. Adopts the checkpoint that it has accepted, if that is chosen, and then
    /// returns true.
    pub(super) fn vote(&mut self, rng: &mut impl Rng) -> bool {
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

        let Some(signed) = self.chosen() else { return false };
        let Ok(ring) = self.ring.rebased(signed.checkpoint.clone()) else { return false };
        self.adopt(signed, ring);
        self.effects.changed = true;
        // Other requests of this peer go on after the new checkpoint.
        self.step(rng);
        true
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
        if paxos::follow(mine, &self.other_votes(&voters, mine), |proposal| self.may_accept(proposal)) {
            self.proposer.yield_to_others(rng, now);
        }
        if !is_due || !self.is_quorum(&voters, |voter| self.presence.reaches(*voter)) {
            self.proposer = Proposer::default();
            return;
        }

        // A proposal may become outdated, so a proposer also repeats its own ballot.
        if self.proposer.schedule_turn(rank, PROPOSAL_DELAY, now) <= now {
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
        if is_majority(&needed, is_present) {
            needed.truncate(VOTERS);
            if self.is_quorum(&needed, is_present) {
                return BTreeSet::new();
            }
        }
        needed.into_iter().filter(|owner| !is_present(owner)).collect()
    }

    /// Returns whether a vote is due: to remove peers, to replace the later checkpoint of a smaller mesh that
    /// was cut off (to *overtake* it), to convert an old store, or to shorten the ring.
    fn needs_checkpoint(&self, heirs: &Heirs) -> bool {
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

    /// Returns true if donations have piled up, or their numbers run out.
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

    /// Returns the voters of a checkpoint with these removals.
    fn voters_after(&self, heirs: &Heirs) -> Vec<PeerName> {
        let mut seen = BTreeSet::new();
        let owners = self.electors().into_iter().filter(|owner| !heirs.contains_key(owner));
        let voting_heirs = heirs.values().copied().filter(|heir| self.presence.may_vote(*heir));
        owners.chain(voting_heirs).filter(|owner| seen.insert(*owner)).take(VOTERS).collect()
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

    /// Returns true if the checkpoint takes addresses only from peers that are away and to be removed, and
    /// keeps the order of the voters.
    fn may_accept(&self, checkpoint: &Checkpoint) -> bool {
        let accepted = self.opinions.get(&self.notary.me).and_then(|mine| mine.stance.vote.accepted.as_ref());
        if accepted.is_some_and(|accepted| accepted.value == *checkpoint) {
            return true;
        }

        let Ok(next) = self.ring.rebased(checkpoint.clone()) else { return false };
        let staying: BTreeSet<PeerName> = checkpoint.owners.iter().map(|owner| owner.name).collect();
        let requested = self.requested_removals();
        let oldest = self.electors().into_iter().filter(|owner| staying.contains(owner));
        let keeps_voters = oldest.zip(self.voters_of(checkpoint)).all(|(oldest, voter)| oldest == voter);
        let lead = checkpoint.number.saturating_sub(self.checkpoint_number());
        if !(1..=FORCED_SKIP).contains(&lead) || !keeps_voters {
            return false;
        }

        let losers = self.ring.losers(&next);
        losers.iter().all(|peer| self.presence.is_away(*peer) && requested.contains_key(peer))
    }

    /// Returns what to propose in this peer's open ballot, or `None` to wait for more promises.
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
            if self.is_quorum(&its_voters, |voter| may_have_accepted(voter) || is_given_up(voter))
                && self.is_quorum(&its_voters, |voter| promises.contains_key(voter))
                && self.may_accept(earlier)
            {
                return Some(earlier.clone());
            }
        }
        Some(self.next_checkpoint(heirs))
    }

    fn next_checkpoint(&self, heirs: &Heirs) -> Checkpoint {
        // Another mesh, or the absent voters, may have made checkpoints that this peer does not know.
        let is_forced = self.must_overtake()
            || !is_majority(&self.current_voters(), |voter| self.presence.reaches(*voter));
        let step = if is_forced { FORCED_SKIP } else { 1 };
        let mut checkpoint = self.ring.checkpoint(self.checkpoint_number() + step, heirs);

        // Peers keep the signatures of the first owners, whether or not they know which owners are outside
        // the cluster.
        checkpoint.owners.sort_by_key(|owner| !self.presence.may_vote(owner.name));

        // The checkpoint also lists some earlier removals, so that such a peer learns its heir if it returns.
        let earlier = self.ring.base().removed.iter().copied().chain(self.ring.heirs().clone());
        let earlier = earlier.filter(|(peer, _)| !heirs.contains_key(peer));
        checkpoint.removed.extend(earlier.take(MAX_REMEMBERED.saturating_sub(heirs.len())));
        checkpoint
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

    /// Returns the last donations, the latest first. They show a peer that has missed one that the giver
    /// consented to its loss.
    fn evidence(&self) -> Vec<Donation> {
        let mut evidence: Vec<Donation> = self.ring.donations().copied().collect();
        evidence.sort_unstable_by(|a, b| b.cmp(a));
        evidence.truncate(MAX_EVIDENCE);
        if let Base::Checkpoint(last) = &self.base {
            evidence.extend(last.evidence.iter().take(MAX_REMEMBERED.saturating_sub(evidence.len())));
        }
        evidence
    }
}

/// Returns true if most of the `peers` agree, or if there are none.
fn is_majority(peers: &[PeerName], agrees: impl Fn(&PeerName) -> bool) -> bool {
    peers.is_empty() || peers.iter().filter(|peer| agrees(peer)).count() >= majority(peers.len())
}

/// Returns the highest round that the vote contains.
fn round(vote: &Vote<Checkpoint>) -> u64 {
    let accepted = vote.accepted.as_ref().map(|accepted| accepted.ballot);
    vote.promised.max(accepted).map_or(0, |ballot| ballot.round)
}

/// Orders the opinions of one peer. Only a malicious peer has two with one version. The signature selects the
/// same one on all peers.
const fn precedence(opinion: &Opinion) -> (u64, Signature) {
    (opinion.version, opinion.signature)
}

/// Returns how much the opinion counts towards [`MAX_OPINIONS_SIZE`].
fn opinion_size(opinion: &Opinion) -> usize {
    let mut size = OPINION_SIZE + opinion.stance.removes.len();
    if let Some(Accepted { value: checkpoint, .. }) = &opinion.stance.vote.accepted {
        size += checkpoint.owners.len() + checkpoint.entries.len() + checkpoint.removed.len();
    }
    size
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the simulated time needs a start")]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use weave_proto::peer::ipam::Founding;
    use weave_simnet::Named;

    use super::*;
    use crate::{Config, Mode, Notary};

    /// So many opinions with [`MAX_ENTRIES`] requests fit, and leave room for small ones.
    const LARGE_THAT_FIT: usize = MAX_OPINIONS_SIZE / (OPINION_SIZE + MAX_ENTRIES);

    fn name(index: usize) -> PeerName {
        let [high, low] = u16::try_from(index).unwrap().to_be_bytes();
        PeerName::from_bits([2, 0, 0, 0, high, low])
    }

    /// Returns a signed opinion that requests so many `removals`.
    fn opinion(universe: &Universe, by: PeerName, version: u64, removals: usize) -> Opinion {
        let notary = Notary { me: by, universe: universe.notary.universe, signer: Arc::new(Named(by)) };
        let stance = Stance { removes: (0..removals).map(name).collect(), ..Stance::default() };
        notary.sign_opinion(0, version, stance)
    }

    /// Returns a universe whose only voter is peer 0. The next peers have filled it with large opinions.
    fn nearly_full() -> Universe {
        let me = name(0);
        let range = "10.32.0.0/20".parse().unwrap();
        let config = Config { me, signer: Arc::new(Named(me)), range, mode: Mode::Observer, alone: false };
        let founding = Founding { founders: [me].into(), nonce: 0 };
        let mut universe = Universe::new(&config, founding, Base::FirstSplit, Instant::now()).unwrap();
        for peer in (1..=LARGE_THAT_FIT).map(name) {
            universe.opinions.insert(peer, opinion(&universe, peer, 1, MAX_ENTRIES));
        }
        universe
    }

    #[test]
    fn skipped_opinion_leaves_room_for_later_ones() {
        let mut universe = nearly_full();
        let large = name(100);
        let small = name(101);
        let theirs =
            [(large, opinion(&universe, large, 1, MAX_ENTRIES)), (small, opinion(&universe, small, 1, 1))];

        universe.merge_opinions(theirs.into()).unwrap();

        assert!(!universe.opinions.contains_key(&large));
        assert!(universe.opinions.contains_key(&small));
    }

    #[test]
    fn replaced_opinion_leaves_room_for_its_next_version() {
        let mut universe = nearly_full();
        let peer = name(1);
        let theirs = [(peer, opinion(&universe, peer, 2, MAX_ENTRIES))];

        universe.merge_opinions(theirs.into()).unwrap();

        assert_eq!(universe.opinions[&peer].version, 2);
    }
}
