//! Dials the addresses that are due, the most urgent first, as far as the limits allow.
//!
//! Three limits can hold back an address: the operator's connection limit, [`MAX_DIALING`], and the number of
//! young attempts that have no answer yet ([`sparse::max_unanswered`]).

use std::net::SocketAddr;
use std::time::Instant;

use weave_proto::PeerName;

use super::Connector;
use crate::address_book::{AddressEntry, DialPriority};
use crate::rounds::QUIET_TIME;
use crate::{Output, link_limit, sparse, tie_breakers};

/// The maximum number of attempts at the same time. A handshake takes a millisecond of CPU time, so this many
/// finish long before the first one times out.
const MAX_DIALING: usize = 32;

/// An address that waits to be dialled. Candidates are dialled in the order of these fields.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    priority: DialPriority,
    /// False sorts first: a target that has not led to any peer yet comes before the known peers.
    has_known_peer: bool,
    /// A pseudorandom number, so that peers that start together dial in different orders.
    tie_breaker: u64,
    addr: SocketAddr,
    due: Instant,
}

/// What the limits leave for the remaining candidates of one pass.
struct DialBudget {
    /// The number of this peer's links.
    links: usize,
    /// How many more links the connection limit allows.
    free_links: usize,
    /// For each young attempt without a result, the time at which it stops delaying others. The earliest
    /// comes first.
    unanswered: Vec<Instant>,
}

impl DialBudget {
    /// Returns whether this peer has so many links that it wants no further one of this priority.
    fn has_enough_links(&self, priority: DialPriority) -> bool {
        let is_at_connection_limit = priority.is_limited() && self.free_links == 0;
        let has_enough_spare_links = priority == DialPriority::Spare && self.links >= sparse::MIN_LINKS;
        is_at_connection_limit || has_enough_spare_links
    }

    /// Returns when to check again, if too many attempts are unanswered for a dial of this priority.
    fn blocked_until(&self, priority: DialPriority) -> Option<Instant> {
        if self.unanswered.len() < sparse::max_unanswered(priority, self.links) {
            return None;
        }
        self.unanswered.first().copied()
    }

    /// Counts a new attempt, which delays others up to `unanswered_until`.
    fn spend(&mut self, unanswered_until: Instant) {
        // Links that keep the mesh connected are dialled even if none is free.
        self.free_links = self.free_links.saturating_sub(1);
        self.unanswered.push(unanswered_until);
    }
}

/// What to do about a [`Candidate`].
enum DialDecision {
    /// Wait for the end of an attempt or a link. That event causes another pass, so no timer is needed.
    AwaitEvent,
    WaitUntil(Instant),
    /// Open the NATs between the two peers first.
    Introduce(PeerName),
    Dial,
}

impl Connector {
    /// Returns when an address may be dialled. `None` if it will not be.
    pub(crate) fn dial_time(&self, entry: &AddressEntry) -> Option<Instant> {
        let mut due = entry.due()?;
        if let Some(peer) = entry.awaited_introduction()
            && let Some(round) = self.rounds.earliest(peer)
        {
            due = due.max(round);
        }
        if entry.intent.priority.is_limited() {
            due = due.max(self.full_peer_pause.end);
        }
        Some(due)
    }

    /// Returns the addresses that wait to be dialled, the most urgent first.
    fn candidates(&self) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for (addr, entry) in self.addresses.entries() {
            let Some(due) = self.dial_time(entry) else { continue };
            let tie_breaker = match entry.peer {
                Some(peer) => tie_breakers::tie_breaker(self.salt, peer),
                None => tie_breakers::address_tie_breaker(self.salt, addr),
            };
            let priority = entry.intent.priority;
            let has_known_peer = entry.peer.is_some();
            candidates.push(Candidate { priority, has_known_peer, tie_breaker, addr, due });
        }
        candidates.sort_unstable();
        candidates
    }

    /// Dials the addresses that are due, as far as the limits allow, and sets the timer for the others.
    /// `links` is the number of this peer's links.
    pub(super) fn dial_due(&mut self, links: usize, now: Instant) -> Vec<Output> {
        let mut outputs = Vec::new();
        let mut timers = Vec::new();
        let period = self.sparse.unanswered_period();
        let mut budget = DialBudget {
            links,
            free_links: link_limit::allowance(self.limit, links + self.addresses.open_dial_count()),
            unanswered: self.addresses.unanswered_until(period, now),
        };

        for candidate in self.candidates() {
            match self.decide(&candidate, &budget, now) {
                DialDecision::AwaitEvent => {}
                DialDecision::WaitUntil(at) => timers.push(at),
                DialDecision::Introduce(peer) => match self.try_begin_introduction(peer, now) {
                    // If a message of the introduction is lost, the next one begins after this time.
                    Ok(()) => timers.push(now + QUIET_TIME),
                    Err(rate_limit_wait) => timers.push(now + rate_limit_wait),
                },
                DialDecision::Dial => {
                    let Candidate { priority, addr, .. } = candidate;
                    let Some(dial) = self.addresses.dial(addr, now) else { continue };
                    self.sparse.on_dial(priority, now);
                    budget.spend(now + period);
                    outputs.push(Output::Dial { dial, addr });
                }
            }
        }

        self.next_dial = timers.into_iter().min();
        outputs
    }

    fn decide(&self, candidate: &Candidate, budget: &DialBudget, now: Instant) -> DialDecision {
        let Candidate { priority, addr, due, .. } = *candidate;
        if budget.has_enough_links(priority) || self.addresses.open_dial_count() >= MAX_DIALING {
            return DialDecision::AwaitEvent;
        }

        let due = self.sparse.postpone(due, priority, budget.links);
        if due > now {
            return DialDecision::WaitUntil(due);
        }
        if let Some(peer) = self.addresses.entry(addr).and_then(AddressEntry::awaited_introduction) {
            return DialDecision::Introduce(peer);
        }
        match budget.blocked_until(priority) {
            Some(at) => DialDecision::WaitUntil(at),
            None => DialDecision::Dial,
        }
    }
}
