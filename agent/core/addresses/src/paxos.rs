//! Single-decree Paxos, for the election of the founders and for the vote on a checkpoint.
//!
//! Votes are gossiped as states, so there are no prepare and accept messages. A voter that sees a promise for
//! a higher ballot promises the same. A voter that sees an accepted proposal accepts it, too, unless it has
//! promised a higher ballot. The proposer reads the answers from the same states.
//!
//! Two proposers at the same time could outbid each other again and again. So they take turns. The first
//! voter opens a ballot first, and each later one waits longer. A proposer that sees another peer's ballot
//! also waits.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::PeerName;
use weave_proto::peer::ipam::{Accepted, Ballot, Vote};

/// How much longer each later voter waits before it opens a ballot: a few round trips in a slow mesh.
const STAGGER: Duration = Duration::from_millis(1000);

/// How long to wait for the first ballot of another peer. The real time is up to twice as long, at random. It
/// doubles for each further ballot, up to [`MAX_BALLOT_TIMEOUT`]. If many peers start on one machine, a round
/// trip takes seconds, and shorter times would stop every ballot.
const BALLOT_TIMEOUT: Duration = Duration::from_secs(2);

/// Upper limit for [`BALLOT_TIMEOUT`] after doubling.
const MAX_BALLOT_TIMEOUT: Duration = Duration::from_secs(16);

/// The last known vote of each voter.
pub(crate) type Votes<'a, V> = BTreeMap<PeerName, &'a Vote<V>>;

/// Decides when this peer opens a ballot.
#[derive(Debug, Clone, Default)]
pub(crate) struct Proposer {
    /// When this peer may open a ballot.
    pub(crate) turn: Option<Instant>,
    /// The number of ballots that it has waited for.
    ballots_awaited: u32,
}

impl Proposer {
    /// Postpones this peer's next ballot, so that the ballot that was just opened can finish.
    pub(crate) fn yield_to_others(&mut self, rng: &mut impl Rng, now: Instant) {
        let pause =
            BALLOT_TIMEOUT.saturating_mul(2_u32.saturating_pow(self.ballots_awaited)).min(MAX_BALLOT_TIMEOUT);
        self.ballots_awaited = self.ballots_awaited.saturating_add(1);
        self.turn = Some(now + pause.mul_f64(1.0 + rng.random::<f64>()));
    }

    /// Returns this peer's turn. If it has none yet, sets it after `delay` and after the turns of the `rank`
    /// voters before it.
    pub(crate) fn schedule_turn(&mut self, rank: usize, delay: Duration, now: Instant) -> Instant {
        let wait = delay + STAGGER.saturating_mul(u32::try_from(rank).unwrap_or(u32::MAX));
        *self.turn.get_or_insert(now + wait)
    }
}

/// Returns how many of `voters` are a majority. Two majorities always have a common member.
pub(crate) const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// What [`follow`] has done with a voter's promise.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Promise {
    Unchanged,
    /// The voter has promised a higher ballot.
    Raised,
}

/// Updates this voter's vote `mine` by those of the `others`. It accepts a proposal only if `may_accept`
/// returns true.
pub(crate) fn follow<V: Clone>(
    mine: &mut Vote<V>,
    others: &Votes<'_, V>,
    may_accept: impl Fn(&V) -> bool,
) -> Promise {
    let before = mine.promised;
    mine.promised = others.values().map(|vote| vote.promised).fold(before, Option::max);

    for proposal in proposals(others) {
        let keeps_promise = mine.promised.is_none_or(|promised| proposal.ballot >= promised);
        let is_later = mine.accepted.as_ref().is_none_or(|known| known.ballot < proposal.ballot);
        if keeps_promise && is_later && may_accept(&proposal.value) {
            *mine = Vote { promised: Some(proposal.ballot), accepted: Some(proposal.clone()) };
            break;
        }
    }
    if mine.promised == before { Promise::Unchanged } else { Promise::Raised }
}

/// Opens a ballot of `me` above all ballots that it knows, by promising it in its own vote `mine`.
pub(crate) fn open_ballot<V>(mine: &mut Vote<V>, me: PeerName) {
    let round = mine.promised.map_or(0, |highest| highest.round).saturating_add(1);
    // If the round has saturated, the new ballot can be the lower one. A promise must never decrease.
    mine.promised = mine.promised.max(Some(Ballot { round, proposer: me }));
}

/// Makes a proposal by accepting it, if `me` has opened a ballot and has proposed nothing in it.
///
/// `value` receives the votes that have promised the ballot. It must return `None` until they are a quorum.
/// Then it must repeat the latest of their [`proposals`] that may have been chosen.
pub(crate) fn propose<V>(
    mine: &mut Vote<V>,
    me: PeerName,
    others: &Votes<'_, V>,
    value: impl FnOnce(&Votes<'_, V>) -> Option<V>,
) {
    let Some(ballot) = mine.promised else { return };
    let has_proposed = mine.accepted.as_ref().is_some_and(|accepted| accepted.ballot == ballot);
    if ballot.proposer != me || has_proposed {
        return;
    }
    let mut promises = others.clone();
    promises.retain(|_, vote| vote.promised == Some(ballot));
    promises.insert(me, mine);
    if let Some(value) = value(&promises) {
        mine.accepted = Some(Accepted { ballot, value });
    }
}

/// Returns the accepted proposals, the latest first.
pub(crate) fn proposals<'a, V>(votes: &Votes<'a, V>) -> impl Iterator<Item = &'a Accepted<V>> + use<'a, V> {
    let mut proposals: Vec<_> = votes.values().filter_map(|vote| vote.accepted.as_ref()).collect();
    proposals.sort_by_key(|proposal| Reverse(proposal.ballot));
    proposals.into_iter()
}

/// Returns the value that `quorum` of the votes have accepted in one ballot.
pub(crate) fn chosen<'a, V>(votes: &Votes<'a, V>, quorum: usize) -> Option<&'a V> {
    let proposals: Vec<_> = proposals(votes).collect();
    let agreeing = proposals.chunk_by(|a, b| a.ballot == b.ballot).find(|same| same.len() >= quorum)?;
    Some(&agreeing.first()?.value)
}

#[cfg(test)]
mod tests;
