//! Selects the electorate that a candidate locks on, and decides when it may leave one.
//!
//! An *electorate* is a list of the peers that vote on the first split, with an *attempt* number. A candidate
//! *locks* on one electorate at a time, and votes only there. A lock is *complete* when all members of its
//! electorate have it: see [the election](super). An electorate is *dead* when too few of its members are
//! left to decide.
//!
//! Candidates that see the same peers select the same electorate: the lowest names. Candidates that see
//! different peers prefer the lock with the highest attempt, then the one with the lowest names. No candidate
//! starts a new attempt while it knows a lock that can still be completed.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;
use weave_proto::peer::ipam::{Candidacy, Electorate};

use crate::paxos::majority;

/// How many electorates a candidate may be leaving at the same time. To get there, a candidate must have seen
/// that many different sets of peers, with a majority of each electorate out of reach.
pub(crate) const MAX_LEAVING: usize = 16;

/// The election as one candidate sees it.
pub(crate) struct ElectionView<'a> {
    pub(crate) me: PeerName,
    /// The number of members of an electorate.
    pub(crate) expected: u16,
    /// All candidacies, with that of this candidate.
    pub(crate) candidacies: &'a BTreeMap<PeerName, Candidacy>,
    /// The reachable candidates that could be members, with this one.
    pub(crate) candidates: &'a BTreeSet<PeerName>,
    /// A member of this candidate's electorate has been out of reach for too long.
    pub(crate) has_lost_member: bool,
}

/// What the candidate does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LockAction {
    Stay,
    /// Locks on this electorate, which contains this candidate.
    Lock(Electorate),
    /// Leaves its electorate, because another one without this candidate is preferred.
    Leave {
        attempt: u32,
    },
}

impl ElectionView<'_> {
    /// Returns what the candidate does next.
    pub(crate) fn next_action(&self) -> LockAction {
        let Some(mine) = self.candidacies.get(&self.me) else {
            return LockAction::Stay;
        };
        if let Some(lock) = &mine.lock
            && !(self.may_leave(mine, lock) && self.should_leave(lock))
        {
            return LockAction::Stay;
        }
        if mine.leaving.len() >= MAX_LEAVING {
            return LockAction::Stay;
        }

        match self.next_electorate() {
            Some(lock) if Some(&lock) == mine.lock.as_ref() => LockAction::Stay,
            Some(lock) if lock.members.contains(&self.me) => LockAction::Lock(lock),
            // A candidate without a lock also moves to the later attempt. Other candidates may be waiting to
            // learn that it will join no earlier electorate.
            Some(lock) if mine.lock.is_some() || self.is_later_preferred_lock(&lock) => {
                LockAction::Leave { attempt: lock.attempt }
            }
            Some(_) | None => LockAction::Stay,
        }
    }

    /// Returns true if `lock` is the preferred one of the existing locks, and has a later attempt than this
    /// candidate.
    fn is_later_preferred_lock(&self, lock: &Electorate) -> bool {
        let own_attempt = self.candidacies.get(&self.me).map_or(0, |mine| mine.attempt);
        lock.attempt > own_attempt && self.preferred_lock().as_ref() == Some(lock)
    }

    /// Returns true if the candidate may leave its electorate safely: it has accepted no proposal, or the
    /// electorate is dead.
    fn may_leave(&self, mine: &Candidacy, lock: &Electorate) -> bool {
        mine.vote.accepted.is_none() || is_dead(lock, self.candidacies)
    }

    /// Returns true if the electorate will not decide unless other peers return, or if its lock is incomplete
    /// and another one is preferred.
    fn should_leave(&self, lock: &Electorate) -> bool {
        // Once the lock is complete, the vote has begun and needs only a majority. So a lost member matters
        // only if no majority is left.
        if missing_locks(lock, self.candidacies).is_empty() {
            let present = lock
                .members
                .intersection(self.candidates)
                .filter(|peer| !has_moved_on(**peer, lock, self.candidacies))
                .count();
            let hopeless = present < majority(lock.members.len());
            return is_dead(lock, self.candidacies) || (self.has_lost_member && hopeless);
        }

        // An incomplete lock needs every member, so one lost member is a reason to leave.
        let prefers_another =
            self.preferred_lock().is_some_and(|other| preference(&other) > preference(lock));
        self.has_lost_member || prefers_another || !self.could_complete(lock)
    }

    /// Returns the electorate to lock on: the preferred lock of the others, or a new one. `None` if there are
    /// too few candidates.
    fn next_electorate(&self) -> Option<Electorate> {
        let mine = self.candidacies.get(&self.me)?;
        let highest = self.candidacies.values().map(|candidacy| candidacy.attempt).max().unwrap_or(0);
        let next = highest.saturating_add(1);
        match self.preferred_lock() {
            Some(lock) if lock.attempt > mine.attempt || Some(&lock) == mine.lock.as_ref() => Some(lock),
            // A candidate moves only to a later attempt, so it repeats the preferred electorate in a new one.
            Some(lock) => Some(Electorate { attempt: next, members: lock.members }),
            None => self.new_electorate(next),
        }
    }

    /// Returns an electorate of the lowest names, or `None` if there are too few candidates.
    fn new_electorate(&self, attempt: u32) -> Option<Electorate> {
        let wanted = usize::from(self.expected);
        // A candidate that has accepted a proposal must stay in its electorate, and is left out. For this
        // candidate, `next_action` has checked that it may leave.
        let free = self.candidates.iter().filter(|peer| **peer == self.me || !self.has_accepted(**peer));
        let members: BTreeSet<PeerName> = free.take(wanted).copied().collect();
        if members.len() == wanted { Some(Electorate { attempt, members }) } else { None }
    }

    fn has_accepted(&self, peer: PeerName) -> bool {
        self.candidacies.get(&peer).is_some_and(|candidacy| candidacy.vote.accepted.is_some())
    }

    /// Returns the preferred electorate of those that a reachable member has locked on and that can be
    /// completed.
    fn preferred_lock(&self) -> Option<Electorate> {
        // Most candidates have the same lock, and each check compares it with those of all members. So each
        // distinct lock is checked only once.
        let mut locks = BTreeSet::new();
        for peer in self.candidates {
            if let Some(Candidacy { lock: Some(lock), .. }) = self.candidacies.get(peer)
                && lock.members.contains(peer)
            {
                locks.insert(lock);
            }
        }
        locks.retain(|lock| lock.members.is_subset(self.candidates) && self.could_complete(lock));
        locks.into_iter().max_by_key(|lock| preference(lock)).cloned()
    }

    /// Returns true if `lock` has the right size, and every member has locked on it or may still do so.
    fn could_complete(&self, lock: &Electorate) -> bool {
        let fits = lock.members.len() == usize::from(self.expected);
        fits && lock.members.iter().all(|peer| self.could_lock(*peer, lock))
    }

    /// Returns true if `peer` has locked on `lock` or may still do so.
    fn could_lock(&self, peer: PeerName, lock: &Electorate) -> bool {
        let Some(candidacy) = self.candidacies.get(&peer) else { return false };
        // If two electorates have the same attempt, the preferred one is repeated with a later attempt. The
        // members of both can lock on that one.
        let is_rival = candidacy.attempt == lock.attempt && candidacy.lock.is_some();
        let may_move = candidacy.vote.accepted.is_none() && (candidacy.attempt < lock.attempt || is_rival);
        candidacy.lock.as_ref() == Some(lock) || may_move
    }
}

/// Orders electorates by preference: later attempts first, then lower names.
fn preference(lock: &Electorate) -> (u32, std::cmp::Reverse<&BTreeSet<PeerName>>) {
    (lock.attempt, std::cmp::Reverse(&lock.members))
}

/// Returns the members that are not known to have locked on `lock` for good. There are none if a member has
/// promised or accepted anything: that member knows that all had locked.
pub(crate) fn missing_locks(
    lock: &Electorate,
    candidacies: &BTreeMap<PeerName, Candidacy>,
) -> BTreeSet<PeerName> {
    let mut missing = BTreeSet::new();
    for &member in &lock.members {
        match candidacies.get(&member) {
            Some(candidacy) if candidacy.lock.as_ref() == Some(lock) => {
                if candidacy.vote.promised.is_some() {
                    return BTreeSet::new();
                }
                // A lock does not count while an electorate that the member has left may still decide.
                if !candidacy.leaving.is_empty() {
                    missing.insert(member);
                }
            }
            Some(_) | None => {
                missing.insert(member);
            }
        }
    }
    missing
}

/// Returns true if `electorate` can never decide: so many members have moved to a later attempt that the
/// others are no majority. Those members had accepted nothing, or the electorate was already dead.
pub(crate) fn is_dead(electorate: &Electorate, candidacies: &BTreeMap<PeerName, Candidacy>) -> bool {
    let remaining = electorate.members.iter().filter(|peer| !has_moved_on(**peer, electorate, candidacies));
    remaining.count() < majority(electorate.members.len())
}

/// Returns true if `peer` is known to be in a later attempt than `electorate`.
fn has_moved_on(
    peer: PeerName,
    electorate: &Electorate,
    candidacies: &BTreeMap<PeerName, Candidacy>,
) -> bool {
    candidacies.get(&peer).is_some_and(|candidacy| candidacy.attempt > electorate.attempt)
}

#[cfg(test)]
mod tests;
