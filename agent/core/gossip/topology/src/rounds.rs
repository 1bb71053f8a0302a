//! Decides when introductions are repeated: all together, in *rounds* with a quiet time between them.
//!
//! An *introduction* is the hole punching by which two peers open their NATs for each other before they dial.
//!
//! A Linux router that accepts unasked packets reserves a port for each sender, until that sender has been
//! silent for 30 s. If the node behind it sends to that sender meanwhile, it gets another port. Its later
//! flows inherit that port, which no peer knows. That lasts until all these flows have been silent for 30 s
//! at the same time. So two rules apply to a peer behind NAT:
//!
//! * After its link has fallen silent, its introduction waits for the next round. The last packets of the
//!   link may have reserved a port.
//! * After a failed attempt, it waits for the next round, too. A peer that is asked shortly before its own
//!   round begins that round at once. So the rounds of all peers come to coincide.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weave_proto::PeerName;

/// The time after which a router forgets a flow without an answer, plus a margin.
pub(crate) const QUIET_TIME: Duration = Duration::from_secs(32);
/// The time from the last failure to the next round. The other peer may notice a fault some seconds later
/// than this one.
pub(crate) const ROUND_INTERVAL: Duration = Duration::from_secs(40);
/// The longest time from a failure to the next round, for example while another link fails again and again.
const MAX_ROUND_INTERVAL: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(crate) struct Rounds {
    /// The peers whose introductions wait for the next round. The first introduction of any other peer begins
    /// at once.
    waiting: BTreeSet<PeerName>,
    /// `None` if nothing holds back the waiting peers. The same is true once its start has passed.
    next_round: Option<Round>,
}

/// The round that failures have scheduled.
#[derive(Debug, Clone, Copy)]
struct Round {
    start: Instant,
    /// The time beyond which further failures do not postpone the start.
    latest_start: Instant,
    last_failure: Instant,
}

impl Rounds {
    /// Makes `peer` wait for the next round. Postpones that round for all peers, because the packets of this
    /// failure have broken the silence that the router needs.
    pub(crate) fn on_failure(&mut self, peer: PeerName, now: Instant) {
        self.waiting.insert(peer);
        let latest_start = match self.next_round {
            Some(round) if now < round.start => round.latest_start,
            Some(_) | None => now + MAX_ROUND_INTERVAL,
        };
        let start = latest_start.min(now + ROUND_INTERVAL);
        self.next_round = Some(Round { start, latest_start, last_failure: now });
    }

    /// Returns whether a round is scheduled, and the routers have had time to forget the last failure.
    pub(crate) fn may_begin_early(&self, now: Instant) -> bool {
        self.next_round.is_some_and(|round| round.last_failure + QUIET_TIME <= now)
    }

    /// Lets all waiting peers be introduced at once, to join the round of another peer.
    pub(crate) const fn begin_now(&mut self) {
        self.next_round = None;
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(PeerName) -> bool) {
        self.waiting.retain(|&peer| keep(peer));
    }

    /// Returns the earliest time for the introduction of a peer. `None` if it need not wait.
    pub(crate) fn earliest(&self, peer: PeerName) -> Option<Instant> {
        if self.waiting.contains(&peer) { self.next_round.map(|round| round.start) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{name, now};

    #[test]
    fn repeated_failures_postpone_a_round_only_for_a_while() {
        let (mut rounds, start) = (Rounds::default(), now());
        rounds.on_failure(name(2), start);
        for seconds in [30, 60, 90, 119] {
            rounds.on_failure(name(3), start + Duration::from_secs(seconds));
        }
        assert_eq!(rounds.earliest(name(2)), Some(start + MAX_ROUND_INTERVAL));
    }
}
