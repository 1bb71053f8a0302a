//! Tracks the traffic to a peer, and derives how often each path is probed.

use std::time::{Duration, Instant};

use super::peer::{PathId, PathState, PeerState};
use super::schedule::{
    DEAD_PATH_AFTER, MAX_REPLY_WAIT, MAX_REPLY_WAIT_IDLE, NEW_PATH_PERIOD, ProbeRate, TRAFFIC_TIMEOUT,
};

#[derive(Debug, Default)]
pub(super) struct Traffic {
    /// When pods of this node sent packets to the peer, or the peer sent urgent probes.
    period: Option<TrafficPeriod>,
    /// When pods of this node last sent packets to the peer.
    last_sent: Option<Instant>,
    /// When this node last forwarded packets of other peers to the peer.
    last_relayed: Option<Instant>,
    /// Whether the peer relays packets of this node, or receives packets that this node relays.
    pub(super) is_relaying: bool,
}

#[derive(Debug, Clone, Copy)]
struct TrafficPeriod {
    since: Instant,
    last: Instant,
}

/// What shows that there is traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TrafficSign {
    PodPackets,
    UrgentProbe,
}

impl PeerState {
    /// Records traffic between pods. Returns true if there was none before.
    pub(super) fn on_traffic(&mut self, sign: TrafficSign, now: Instant) -> bool {
        if sign == TrafficSign::PodPackets {
            self.traffic.last_sent = Some(now);
        }
        let since = self.traffic_since(now);
        self.traffic.period = Some(TrafficPeriod { since: since.unwrap_or(now), last: now });
        if since.is_none()
            && let Some(state) = self.selected.and_then(|selected| self.paths.get_mut(&selected.id))
        {
            // The path MTU may have shrunk while it was rarely verified.
            state.pmtu.verify(now);
        }
        since.is_none()
    }

    /// Records that this node forwarded packets to the peer. Returns true if it did not before.
    pub(super) fn on_relayed(&mut self, now: Instant) -> bool {
        let is_new = !self.is_relayed_to(now);
        self.traffic.last_relayed = Some(now);
        is_new
    }

    /// Returns whether this node forwards packets of other peers to the peer.
    pub(super) fn is_relayed_to(&self, now: Instant) -> bool {
        self.traffic.last_relayed.is_some_and(|last| now < last + TRAFFIC_TIMEOUT)
    }

    /// Returns whether this node sends packets to the peer. Urgent probes of the peer do not count: otherwise two peers
    /// could keep each other probing forever.
    pub(super) fn is_sending(&self, now: Instant) -> bool {
        self.traffic.is_relaying || self.traffic.last_sent.is_some_and(|last| now < last + TRAFFIC_TIMEOUT)
    }

    /// Returns whether pods exchange packets with the peer.
    pub(super) fn has_traffic(&self, now: Instant) -> bool {
        self.traffic_since(now).is_some()
    }

    fn traffic_since(&self, now: Instant) -> Option<Instant> {
        let period = self.traffic.period.filter(|period| now < period.last + TRAFFIC_TIMEOUT)?;
        Some(period.since)
    }

    /// Returns how long the present traffic has lasted, up to its last sign.
    pub(super) fn traffic_duration(&self, now: Instant) -> Duration {
        self.traffic_since(now).zip(self.last_traffic()).map_or(Duration::ZERO, |(since, last)| last - since)
    }

    pub(super) fn last_traffic(&self) -> Option<Instant> {
        self.traffic.period.map(|period| period.last)
    }

    /// Returns whether any packets depend on the paths to the peer.
    pub(super) fn is_needed(&self, now: Instant) -> bool {
        self.has_traffic(now) || self.traffic.is_relaying
    }

    /// Returns the maximum wait for a reply until a path is suspect.
    pub(super) fn max_reply_wait(&self, now: Instant) -> Duration {
        if self.is_needed(now) { MAX_REPLY_WAIT } else { MAX_REPLY_WAIT_IDLE }
    }

    /// Returns whether pods send packets on this path.
    pub(super) fn carries(&self, id: PathId, now: Instant) -> bool {
        self.has_traffic(now) && self.selected.is_some_and(|selected| selected.id == id)
    }

    /// Returns how often each path is to be probed.
    pub(super) fn probe_rates(&self, now: Instant) -> Vec<(PathId, ProbeRate)> {
        self.paths.iter().map(|(&id, state)| (id, self.probe_rate(id, state, now))).collect()
    }

    fn probe_rate(&self, id: PathId, state: &PathState, now: Instant) -> ProbeRate {
        let standby = if self.has_traffic(now) { ProbeRate::Standby } else { ProbeRate::StandbyIdle };
        // Relayed packets use the encrypted direct paths, whichever path the peer's own packets take.
        if self.traffic.is_relaying && id.is_encrypted() && id.is_direct() {
            return ProbeRate::Active;
        }
        let is_alive = state.health.is_alive();
        if !is_alive && now < state.health.since() + NEW_PATH_PERIOD {
            return ProbeRate::Active;
        }
        let is_selected = self.selected.is_some_and(|selected| selected.id == id);
        let is_dead = !is_alive && now >= state.health.last_reply_or_start() + DEAD_PATH_AFTER;
        if is_dead && !(is_selected && self.has_traffic(now) && self.alive_paths().next().is_some()) {
            return standby;
        }
        let Some(selected) = self.selected else { return ProbeRate::Preferred };
        if is_selected {
            return self.selected_probe_rate(state, now);
        }
        if !self.is_selected_suspect(now) {
            return if id.is_direct() && id < selected.id { ProbeRate::Preferred } else { standby };
        }
        match (is_alive, self.has_traffic(now)) {
            (true, _) if self.has_proven_better(id) => standby,
            (true, true) => ProbeRate::Failover,
            (false, true) => ProbeRate::Active,
            (_, false) => ProbeRate::SuspectIdle,
        }
    }

    /// Returns whether the selected path may not work.
    fn is_selected_suspect(&self, now: Instant) -> bool {
        let Some(selected) = self.selected else { return true };
        let Some(state) = self.paths.get(&selected.id).filter(|_| self.awaits_turn_since.is_none()) else {
            // The kernel may forward by fastdp although it cannot be probed.
            return selected.id.is_encrypted() || self.is_transport_down(selected.id);
        };
        !state.health.is_alive()
            || state.health.is_suspect(self.max_reply_wait(now), now)
            || self.selected_probe_rate(state, now) == ProbeRate::Revalidate
    }

    /// Returns whether a better path than this one has replied since the selected one did. Then this one is not needed.
    /// Before that, all are probed, because one fault may have stopped several paths.
    fn has_proven_better(&self, id: PathId) -> bool {
        let Some(selected) = self.selected else { return false };
        let last_reply = self.paths.get(&selected.id).map(|state| state.health.last_reply_or_start());
        self.paths.range(..id).any(|(&other, state)| {
            other != selected.id && state.health.is_alive() && state.health.last_answered_probe() > last_reply
        })
    }

    fn selected_probe_rate(&self, state: &PathState, now: Instant) -> ProbeRate {
        let is_alive = state.health.is_alive();
        let Some(since) = self.traffic_since(now) else {
            let is_sound = is_alive && !state.health.is_suspect(self.max_reply_wait(now), now);
            return if is_sound { ProbeRate::ActiveIdle } else { ProbeRate::SuspectIdle };
        };
        let is_unconfirmed = state.health.last_reply().is_some_and(|reply| reply < since);
        if is_alive && is_unconfirmed { ProbeRate::Revalidate } else { ProbeRate::Active }
    }
}
