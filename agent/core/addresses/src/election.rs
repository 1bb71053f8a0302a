//! Elects the founders of a universe.
//!
//! A majority is only defined for a known set of voters. A number of founders is not enough. Both halves of a
//! partitioned mesh may find that many peers, and a peer without its old disk has another name. So the
//! candidates first agree on an electorate, a list of names. Then its members vote:
//!
//! ```text
//!   stand ──▶ lock on N names ──▶ all N have locked on them ──▶ vote (Paxos) ──▶ founded
//!               ▲        │                                        │
//!               └────────┘ move to another electorate, if         └─ no way back, unless
//!                          this one has accepted nothing             the electorate is dead
//! ```
//!
//! * A candidate *stands* by sending its [`Candidacy`]. When it reaches N candidates, itself included, it
//!   *locks* on N of them: [`electorate`].
//! * Each electorate has an *attempt* number. A candidate moves only to an electorate with a later attempt.
//! * A candidate votes only if every member of its electorate has the same lock. From then on a majority is
//!   enough, so a founder that fails after it has locked does not stop the election.
//! * The vote is single-decree Paxos. The acceptors' states are gossiped: [`paxos`]. The value
//!   is the set of founders: the members that the proposer reaches. So no failed member gets a share.
//!
//! **Two electorates with a common member p cannot both decide.** Each needs the lock of p. Assume that p
//! locked on E first and on F later. A lock does not count while p is [leaving](Candidacy::leaving) an
//! electorate that may still decide. E is dead when so many members have moved to a later attempt, without
//! having accepted anything in E, that the others are no majority. This is final, because a candidate votes
//! only in its current attempt, and attempts only increase. So E was dead when F began to vote.
//!
//! Each candidacy is stored before it is sent. A peer that has lost its store has also lost its key, and
//! returns with another name.

mod electorate;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::PeerName;
use weave_proto::peer::ipam::{Candidacy, Electorate, Founding, MAX_VOTERS, Vote};

use crate::api::Notice;
use crate::effects::Effects;
use crate::paxos::{self, Proposer, Votes, majority};
use crate::rejection::Rejection;
use crate::waiting::WaitingFor;
use electorate::{ElectionView, LockAction};

/// How long a member may be out of reach before the others leave an unfinished electorate. Longer than a
/// restart of an agent.
pub(crate) const RELOCK_AFTER: Duration = Duration::from_secs(5);

/// How long a candidate stays with an electorate at least. Otherwise candidates that briefly see different
/// peers would follow each other in turns.
pub(crate) const RELOCK_DELAY: Duration = Duration::from_millis(500);

/// The election as this peer sees it.
#[derive(Debug, Clone)]
pub(crate) struct Election {
    me: PeerName,
    role: VoterRole,
    /// All known candidacies, as they are stored and sent.
    pub(crate) candidacies: BTreeMap<PeerName, Candidacy>,
    pub(crate) effects: Effects,
    proposer: Proposer,
    /// When this peer last locked on an electorate or left one.
    moved_at: Option<Instant>,
    /// Since when a member of this peer's electorate has been out of reach, or has expected another number of
    /// founders.
    missed_since: Option<Instant>,
}

/// What this peer does in the election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VoterRole {
    /// Stands and votes. The operator has given the number of founders.
    Informed(NonZeroU16),
    /// Stands and votes when it has received the number of founders from others.
    Uninformed,
    /// Only passes on the candidacies of others.
    Observer,
}

impl Election {
    /// Restores the election from the store. `candidacies` is empty at the first start.
    pub(crate) fn new(me: PeerName, role: VoterRole, candidacies: BTreeMap<PeerName, Candidacy>) -> Self {
        Self {
            me,
            role,
            candidacies,
            effects: Effects::default(),
            proposer: Proposer::default(),
            moved_at: None,
            missed_since: None,
        }
    }

    /// Returns the number of founders, if this peer knows it.
    pub(crate) fn expected(&self) -> Option<u16> {
        let mine = self.candidacies.get(&self.me);
        // A peer that has accepted a proposal is bound to its electorate, whatever its configuration says
        // now.
        if let Some(Candidacy { lock: Some(lock), vote: Vote { accepted: Some(_), .. }, .. }) = mine {
            return u16::try_from(lock.members.len()).ok();
        }
        match self.role {
            VoterRole::Informed(founders) => Some(founders.get()),
            VoterRole::Uninformed => match mine {
                Some(mine) if mine.lock.is_some() => Some(mine.founders),
                Some(_) | None => self.unanimous(),
            },
            VoterRole::Observer => None,
        }
    }

    /// Returns the number of founders if all other candidates expect the same.
    fn unanimous(&self) -> Option<u16> {
        let others = self.candidacies.iter().filter(|(peer, _)| **peer != self.me);
        let numbers: BTreeSet<u16> = others.map(|(_, candidacy)| candidacy.founders).collect();
        if numbers.len() == 1 { numbers.first().copied() } else { None }
    }

    /// Merges the candidacies that another peer knows. Keeps the latest version of each.
    ///
    /// Returns an error if a candidate expects another number of founders, if this peer's store is an old
    /// copy, or if there are too many candidates. The candidacies are merged all the same, up to
    /// `MAX_VOTERS`.
    pub(crate) fn merge(&mut self, theirs: BTreeMap<PeerName, Candidacy>) -> Result<(), Rejection> {
        self.effects.peer_is_behind |=
            self.candidacies.iter().any(|(peer, ours)| is_later(ours, theirs.get(peer)));

        let other_count = self.find_other_founder_count(&theirs);
        let has_later_own =
            theirs.get(&self.me).is_some_and(|own| is_later(own, self.candidacies.get(&self.me)));
        let kept = self.keep_later_candidacies(theirs);

        if has_later_own {
            // This peer has forgotten votes that it has cast, so it must not vote again.
            self.role = VoterRole::Observer;
            return Err(Rejection::OldStore);
        }
        kept?;
        match other_count {
            // A peer that was given no number expects none once the candidates disagree.
            Some(rejection) if self.expected().is_some() => Err(rejection),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the rejection of the first candidate that expects another number of founders than this peer.
    fn find_other_founder_count(&self, theirs: &BTreeMap<PeerName, Candidacy>) -> Option<Rejection> {
        let ours = self.expected()?;
        let (&peer, other) = theirs.iter().find(|(_, other)| other.founders != ours)?;
        Some(Rejection::Founders { peer, theirs: other.founders, ours })
    }

    /// Keeps the candidacies that are later than the known ones. Returns an error if it has left out a new
    /// candidate because of `MAX_VOTERS`.
    fn keep_later_candidacies(&mut self, theirs: BTreeMap<PeerName, Candidacy>) -> Result<(), Rejection> {
        let mut result = Ok(());
        for (peer, candidacy) in theirs {
            let known = self.candidacies.get(&peer);
            if !is_later(&candidacy, known) {
                continue;
            }
            if known.is_some() || self.candidacies.len() < MAX_VOTERS {
                self.effects.learned = true;
                self.candidacies.insert(peer, candidacy);
            } else {
                result = Err(Rejection::TooManyCandidates);
            }
        }
        result
    }

    /// Advances the election as far as the reachable peers permit. Returns its result if there is one.
    pub(crate) fn step(
        &mut self,
        reachable: &BTreeSet<PeerName>,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Founding> {
        if self.role == VoterRole::Observer {
            return None;
        }
        let expected = self.expected()?;
        let before = self.candidacies.get(&self.me).cloned();
        self.mine_or_insert().founders = expected;
        self.update_lock(expected, reachable, now);

        let decided = match self.complete_lock() {
            Some(lock) => self.vote(&lock, reachable, rng, now),
            None => None,
        };

        let mine = self.mine_or_insert();
        if before.as_ref() != Some(mine) {
            mine.version = mine.version.saturating_add(1);
            self.effects.changed = true;
        }
        decided
    }

    /// Returns this peer's candidacy, and creates an empty one at first.
    fn mine_or_insert(&mut self) -> &mut Candidacy {
        self.candidacies.entry(self.me).or_default()
    }

    /// Locks on an electorate, moves to another one or leaves, depending on the other candidates.
    fn update_lock(&mut self, expected: u16, reachable: &BTreeSet<PeerName>, now: Instant) {
        let candidates = self.candidates(expected, reachable);
        let misses_member =
            self.mine_or_insert().lock.as_ref().is_some_and(|lock| !lock.members.is_subset(&candidates));
        self.missed_since = if misses_member { Some(self.missed_since.unwrap_or(now)) } else { None };

        let view = ElectionView {
            me: self.me,
            expected,
            candidacies: &self.candidacies,
            candidates: &candidates,
            has_lost_member: self.missed_since.is_some_and(|since| since + RELOCK_AFTER <= now),
        };
        let has_just_moved = self.moved_at.is_some_and(|moved_at| now < moved_at + RELOCK_DELAY);
        let action = if has_just_moved { LockAction::Stay } else { view.next_action() };
        match action {
            LockAction::Stay => {}
            LockAction::Lock(lock) => {
                self.effects.notify(Notice::Locked(lock.members.clone()));
                self.move_to(lock.attempt, Some(lock), now);
            }
            LockAction::Leave { attempt } => self.move_to(attempt, None, now),
        }

        let mut leaving = std::mem::take(&mut self.mine_or_insert().leaving);
        leaving.retain(|left| !electorate::is_dead(left, &self.candidacies));
        self.mine_or_insert().leaving = leaving;
    }

    /// Leaves the present electorate, and begins another attempt with an empty vote.
    fn move_to(&mut self, attempt: u32, lock: Option<Electorate>, now: Instant) {
        let mine = self.mine_or_insert();
        if let Some(left) = std::mem::replace(&mut mine.lock, lock) {
            mine.leaving.insert(left);
        }
        mine.attempt = attempt;
        mine.vote = Vote::default();
        self.moved_at = Some(now);
        self.proposer = Proposer::default();
    }

    /// Returns this peer's electorate if every member has the same lock.
    fn complete_lock(&self) -> Option<Electorate> {
        let lock = self.candidacies.get(&self.me)?.lock.clone()?;
        if electorate::missing_locks(&lock, &self.candidacies).is_empty() { Some(lock) } else { None }
    }

    /// Takes part in the vote of a complete electorate. Returns the result if there is one.
    fn vote(
        &mut self,
        lock: &Electorate,
        reachable: &BTreeSet<PeerName>,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Founding> {
        let me = self.me;
        let quorum = majority(lock.members.len());
        let mut votes = other_votes(&self.candidacies, lock, me);

        let mut mine = self.candidacies.get(&me)?.vote.clone();
        let promise = paxos::follow(&mut mine, &votes, |_any_founding| true);
        if promise == paxos::Promise::Raised {
            self.proposer.yield_to_others(rng, now);
        }

        let mut founders = lock.members.clone();
        founders.retain(|member| *member == me || reachable.contains(member));
        // The proposer with the highest ballot opens no other, because gossip repeats lost answers.
        let has_highest_ballot = mine.promised.is_some_and(|ballot| ballot.proposer == me);
        let may_propose = founders.len() >= quorum && !has_highest_ballot;
        if may_propose {
            let rank = lock.members.range(..me).count();
            let turn = self.proposer.schedule_turn(rank, Duration::ZERO, now);
            if turn <= now {
                paxos::open_ballot(&mut mine, me);
            }
        }
        paxos::propose(&mut mine, me, &votes, |promises| {
            if promises.len() < quorum {
                return None;
            }
            let own = Founding { founders, nonce: rng.random() };
            // The latest accepted proposal may have been chosen already, so it must be repeated.
            match paxos::proposals(promises).next() {
                Some(earlier) => Some(earlier.value.clone()),
                None => Some(own),
            }
        });

        // As with the other votes, only that of a member counts.
        if lock.members.contains(&me) {
            votes.insert(me, &mine);
        }
        let decided = paxos::chosen(&votes, quorum).cloned();
        self.mine_or_insert().vote = mine;
        decided
    }

    /// Returns the possible founders: reachable candidates that expect the same number of founders.
    fn candidates(&self, expected: u16, reachable: &BTreeSet<PeerName>) -> BTreeSet<PeerName> {
        let mut candidates = BTreeSet::new();
        for (&peer, candidacy) in &self.candidacies {
            let is_present = peer == self.me || reachable.contains(&peer);
            if is_present && candidacy.founders == expected {
                candidates.insert(peer);
            }
        }
        candidates
    }

    /// Returns when to call [`step`](Self::step) again if nothing happens before.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        let mut deadlines = Vec::new();
        if let Some(missed_since) = self.missed_since {
            deadlines.push(missed_since + RELOCK_AFTER);
        }
        if let Some(moved_at) = self.moved_at {
            deadlines.push(moved_at + RELOCK_DELAY);
        }
        if let Some(turn) = self.proposer.turn
            && self.complete_lock().is_some()
        {
            deadlines.push(turn);
        }
        deadlines.into_iter().filter(|deadline| *deadline > now).min()
    }

    /// Returns what the election waits for.
    pub(crate) fn waiting_for(&self, reachable: &BTreeSet<PeerName>) -> WaitingFor {
        if self.role == VoterRole::Observer {
            return WaitingFor::Ring;
        }
        let Some(expected) = self.expected() else {
            return WaitingFor::FounderCount;
        };
        let is_present = |peer: &PeerName| *peer == self.me || reachable.contains(peer);
        let mine = self.candidacies.get(&self.me);

        // An electorate that this peer is leaving must decide or die before its next lock counts.
        let leaving = mine.and_then(|mine| mine.leaving.first());
        if let Some(voting) = self.complete_lock().as_ref().or(leaving) {
            return waiting_for_vote(voting, is_present);
        }

        let differing =
            self.candidacies.iter().find(|(peer, other)| is_present(peer) && other.founders != expected);
        if let Some((peer, other)) = differing {
            return WaitingFor::FounderCountsDiffer { ours: expected, peer: *peer, theirs: other.founders };
        }
        match mine.and_then(|mine| mine.lock.as_ref()) {
            Some(lock) => WaitingFor::Locks { missing: electorate::missing_locks(lock, &self.candidacies) },
            None => WaitingFor::Founders { present: self.candidates(expected, reachable).len(), expected },
        }
    }
}

/// Returns what the vote of an electorate waits for: more members, or the votes of the present ones.
fn waiting_for_vote(electorate: &Electorate, is_present: impl Fn(&PeerName) -> bool) -> WaitingFor {
    let missing: Vec<_> = electorate.members.iter().copied().filter(|peer| !is_present(peer)).collect();
    let present = electorate.members.len() - missing.len();
    let majority = majority(electorate.members.len());
    if present < majority {
        WaitingFor::Majority { present, majority, missing }
    } else {
        WaitingFor::Votes { present, majority }
    }
}

/// Returns the votes of the members that have locked on `lock`, without that of `me`.
fn other_votes<'a>(
    candidacies: &'a BTreeMap<PeerName, Candidacy>,
    lock: &Electorate,
    me: PeerName,
) -> Votes<'a, Founding> {
    let mut votes = Votes::new();
    for (&peer, other) in candidacies {
        if peer != me && lock.members.contains(&peer) && other.lock.as_ref() == Some(lock) {
            votes.insert(peer, &other.vote);
        }
    }
    votes
}

/// Returns true if `candidacy` is a later version than the `known` one. Versions count from 1.
fn is_later(candidacy: &Candidacy, known: Option<&Candidacy>) -> bool {
    candidacy.version > known.map_or(0, |known| known.version)
}

#[cfg(test)]
mod tests;
