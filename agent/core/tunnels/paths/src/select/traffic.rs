//! Tracks which packets depend on the paths to one peer. Paths with traffic are probed more often.

use std::time::{Duration, Instant};

use super::schedule::{MAX_REPLY_WAIT, MAX_REPLY_WAIT_IDLE, TRAFFIC_TIMEOUT};

/// *Own* traffic flows between the pods of this node and the peer. Relayed traffic has one end at a third
/// node.
#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// The latest period of own traffic. It may have ended.
    period: Option<TrafficPeriod>,
    /// When pods of this node last sent packets to the peer.
    last_sent: Option<Instant>,
    /// When this node last forwarded packets of other peers to the peer.
    last_relayed: Option<Instant>,
    /// Whether the peer relays packets of this node, or receives packets that this node relays. The first
    /// depends on the traffic of other peers, so the overlay sets this at each update of the peer.
    pub(super) is_relaying: bool,
}

#[derive(Debug, Clone, Copy)]
struct TrafficPeriod {
    since: Instant,
    last: Instant,
}

/// What shows that there is own traffic: packets of this node's pods, or a probe in which the peer reports
/// that it may be losing packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrafficSign {
    PodPackets,
    UrgentProbe,
}

impl Traffic {
    /// Notes own traffic. Returns true if it is the first within [`TRAFFIC_TIMEOUT`].
    pub(super) fn on_own(&mut self, sign: TrafficSign, now: Instant) -> bool {
        if sign == TrafficSign::PodPackets {
            self.last_sent = Some(now);
        }
        let since = self.own_since(now);
        self.period = Some(TrafficPeriod { since: since.unwrap_or(now), last: now });
        since.is_none()
    }

    /// Notes that this node forwarded packets to the peer. Returns true if they are the first within
    /// [`TRAFFIC_TIMEOUT`].
    pub(super) fn on_relayed(&mut self, now: Instant) -> bool {
        let is_new = !self.is_relayed_to(now);
        self.last_relayed = Some(now);
        is_new
    }

    /// Returns whether this node forwards packets of other peers to the peer.
    pub(super) fn is_relayed_to(&self, now: Instant) -> bool {
        self.last_relayed.is_some_and(|last| now < last + TRAFFIC_TIMEOUT)
    }

    /// Returns whether this node sends packets to the peer. Urgent probes of the peer do not count: otherwise
    /// two peers could keep each other probing forever.
    pub(super) fn is_sending(&self, now: Instant) -> bool {
        self.is_relaying || self.last_sent.is_some_and(|last| now < last + TRAFFIC_TIMEOUT)
    }

    pub(super) fn has_own(&self, now: Instant) -> bool {
        self.own_since(now).is_some()
    }

    /// Returns whether there is own or relayed traffic.
    pub(super) fn has_any(&self, now: Instant) -> bool {
        self.has_own(now) || self.is_relaying
    }

    /// Returns when the present own traffic began. `None` if there is none.
    pub(super) fn own_since(&self, now: Instant) -> Option<Instant> {
        let period = self.period?;
        if now < period.last + TRAFFIC_TIMEOUT { Some(period.since) } else { None }
    }

    /// Returns how long the present own traffic has lasted, up to its last sign.
    pub(super) fn own_duration(&self, now: Instant) -> Duration {
        match self.period {
            Some(period) if self.has_own(now) => period.last - period.since,
            _ => Duration::ZERO,
        }
    }

    pub(super) const fn last_sent(&self) -> Option<Instant> {
        self.last_sent
    }

    pub(super) fn last_own(&self) -> Option<Instant> {
        self.period.map(|period| period.last)
    }

    /// Returns the maximum wait for a reply until a path is suspect, and so is probed more often.
    pub(super) fn max_reply_wait(&self, now: Instant) -> Duration {
        if self.has_any(now) { MAX_REPLY_WAIT } else { MAX_REPLY_WAIT_IDLE }
    }
}
