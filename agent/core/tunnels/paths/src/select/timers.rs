//! Stores when each peer must be probed next.
//!
//! A [budget](super::budget) limits the probes to all peers together, so a probe that is due may have to
//! wait.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weave_proto::PeerName;

/// When a peer's next probe is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProbeTimer {
    /// When the probe is due. In the past if the budget was used up. It orders the peers that wait for the
    /// budget.
    pub(super) at: Instant,
    /// When to try to send it.
    pub(super) wake: Instant,
}

impl ProbeTimer {
    pub(super) const fn on_time(at: Instant) -> Self {
        Self { at, wake: at }
    }

    /// Combines the timers of two paths. The peer wakes for the first, and keeps the place of the probe that
    /// has been due longest.
    pub(super) fn earliest(self, other: Self) -> Self {
        Self { at: self.at.min(other.at), wake: self.wake.min(other.wake) }
    }
}

/// The timers of all peers.
#[derive(Debug, Default)]
pub(super) struct Timers {
    by_peer: BTreeMap<PeerName, ProbeTimer>,
    by_wake: BTreeSet<(Instant, PeerName)>,
}

impl Timers {
    pub(super) fn set(&mut self, peer: PeerName, timer: ProbeTimer) {
        self.remove(peer);
        self.by_peer.insert(peer, timer);
        self.by_wake.insert((timer.wake, peer));
    }

    pub(super) fn remove(&mut self, peer: PeerName) {
        if let Some(old) = self.by_peer.remove(&peer) {
            self.by_wake.remove(&(old.wake, peer));
        }
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.by_wake.first().map(|&(wake, _)| wake)
    }

    /// Returns the peers to wake. The one whose probe has been due longest comes first.
    pub(super) fn due(&self, now: Instant) -> Vec<PeerName> {
        let woken = self.by_wake.iter().take_while(|(wake, _)| *wake <= now);
        let mut due: Vec<PeerName> = woken.map(|&(_, peer)| peer).collect();
        due.sort_by_cached_key(|&peer| (self.by_peer.get(&peer).map(|timer| timer.at), peer));
        due
    }
}
