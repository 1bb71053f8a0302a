//! Spaces the dials of a large mesh, so that a peer learns the effect of one link before it makes the next.
//!
//! A *search* is an attempt at an unreachable peer.

use std::time::{Duration, Instant};

use crate::address_book::DialPriority;

/// The interval between two searches. A peer that starts would otherwise link with its whole sample, before
/// it learns that these peers are reachable through others.
pub(super) const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long searches pause after a new link or a new peer, through which the others may become reachable. On
/// a busy node, that takes seconds, and more links would make it busier.
const SEARCH_PAUSE: Duration = Duration::from_secs(5);
/// Newly reachable peers extend the [`SEARCH_PAUSE`] only up to this time after the last search. The pause
/// after a new link, and the [`GROWTH_PAUSE`], are not limited by it.
const MAX_SEARCH_PAUSE: Duration = Duration::from_secs(30);
/// How long dials wait after the number of reachable peers has grown by an eighth.
/// A peer links with those whose names sort next to its own. Each new peer may change which these are, so
/// links that are made during fast growth would soon be useless.
const GROWTH_PAUSE: Duration = Duration::from_secs(5);
/// A [`GROWTH_PAUSE`] begins when the number of reachable peers has grown by one part in so many.
const GROWTH_DIVISOR: usize = 8;

/// The pauses of a large mesh's dials.
#[derive(Debug)]
pub(super) struct DialPace {
    /// The number of reachable peers when the last [`GROWTH_PAUSE`] began, or the lowest since.
    reached_at_pause: usize,
    growth_pause_end: Instant,
    last_search: Instant,
    next_search: Instant,
}

impl DialPace {
    pub(super) const fn new(now: Instant) -> Self {
        Self { reached_at_pause: 0, growth_pause_end: now, last_search: now, next_search: now }
    }

    /// Begins a [`GROWTH_PAUSE`] if the number of `reached` peers has grown by an eighth.
    pub(super) fn pause_after_growth(&mut self, reached: usize, now: Instant) {
        // Growth is measured from the lowest number only some time after a pause. Otherwise peers that come
        // and go would begin one pause after the other.
        if self.growth_pause_end + GROWTH_PAUSE <= now {
            self.reached_at_pause = self.reached_at_pause.min(reached);
        }
        if reached > self.reached_at_pause + self.reached_at_pause / GROWTH_DIVISOR {
            self.reached_at_pause = reached;
            self.growth_pause_end = now + GROWTH_PAUSE;
        }
    }

    /// Pauses the searches, because there is a new link.
    pub(super) fn on_link(&mut self, now: Instant) {
        self.next_search = now + SEARCH_PAUSE;
    }

    /// Pauses the searches, because more peers are reachable than before.
    pub(super) fn on_peers_reached(&mut self, now: Instant) {
        let pause_end = (now + SEARCH_PAUSE).min(self.last_search + MAX_SEARCH_PAUSE);
        self.next_search = self.next_search.max(pause_end);
    }

    /// Delays the next search if this attempt is one.
    pub(super) fn on_dial(&mut self, priority: DialPriority, now: Instant) {
        if priority == DialPriority::Search {
            self.next_search = self.next_search.max(now + SEARCH_INTERVAL);
            self.last_search = now;
        }
    }

    /// Returns the earliest time of the next search.
    pub(super) fn earliest_search(&self) -> Instant {
        self.next_search.max(self.growth_pause_end)
    }

    pub(super) const fn growth_pause_end(&self) -> Instant {
        self.growth_pause_end
    }
}
