//! Decides how often each path to a peer is probed: the more packets depend on the result, the more often.
//!
//! `ProbeRate` explains the rates. A path is *alive* from its first reply until it is down, and *suspect*
//! while a reply is late. It is *dead* if it is not alive and has been silent for `DEAD_PATH_AFTER`.
//!
//! | peer | probed paths |
//! |---|---|
//! | idle and [remote](super::remote) | the selected one, rarely |
//! | idle and without a link, in a large mesh | none, except in its turn of the [survey](super::survey) |
//! | any other | all |

use std::time::Instant;

use super::health::Health;
use super::peer::{PathId, PathState, PeerState, SelectedPath};
use super::schedule::{DEAD_PATH_AFTER, ProbeRate};

impl PeerState {
    /// Returns the paths to probe, and how often.
    pub(super) fn probe_rates(&self, now: Instant) -> Vec<(PathId, ProbeRate)> {
        let mut rates = Vec::new();
        for (&id, path) in &self.paths {
            if self.is_remote() && !self.traffic.has_any(now) {
                if let Some(rate) = self.idle_remote_rate(id, path, now) {
                    rates.push((id, rate));
                }
            } else if !self.is_left_to_survey(id, now) {
                rates.push((id, self.probe_rate(id, path, now)));
            }
        }
        rates
    }

    /// Forgets the replies on spare tunnels that get no more probes. Such a path must reply again before it
    /// is selected.
    pub(super) fn forget_unprobed_paths(&mut self, rates: &[(PathId, ProbeRate)], now: Instant) {
        for (&id, path) in &mut self.paths {
            let is_spare = id.is_encrypted() && self.selected.is_none_or(|selected| selected.id != id);
            if is_spare && rates.iter().all(|&(probed, _)| probed != id) {
                path.health = Health::new(now);
            }
        }
    }

    /// Returns whether this node sends packets to the peer that may be lost. Its probes are then urgent.
    pub(super) fn may_lose_packets(&self, rates: &[(PathId, ProbeRate)], now: Instant) -> bool {
        self.traffic.is_sending(now) && rates.iter().any(|&(id, rate)| self.shows_loss(id, rate, now))
    }

    /// Returns whether the probes of one path suggest that packets are being lost.
    fn shows_loss(&self, id: PathId, rate: ProbeRate, now: Instant) -> bool {
        let Some(path) = self.paths.get(&id) else { return false };
        let health = &path.health;
        let is_suspect = health.is_alive() && health.is_suspect(self.traffic.max_reply_wait(now), now);
        rate == ProbeRate::Failover
            || (rate == ProbeRate::Revalidate && health.has_unanswered())
            || (rate == ProbeRate::Active && is_suspect)
    }

    fn probe_rate(&self, id: PathId, path: &PathState, now: Instant) -> ProbeRate {
        let has_traffic = self.traffic.has_own(now);
        let standby = if has_traffic { ProbeRate::Standby } else { ProbeRate::StandbyIdle };
        // Relayed packets use the encrypted direct paths, whichever path the peer's own packets take.
        if self.traffic.is_relaying && id.is_encrypted() && id.is_direct() {
            return ProbeRate::Active;
        }

        let is_alive = path.health.is_alive();
        if path.health.is_new(now) {
            return if self.awaits_path() { ProbeRate::Revalidate } else { ProbeRate::Active };
        }
        let is_dead = !is_alive && now >= path.health.last_reply_or_start() + DEAD_PATH_AFTER;
        // Lost probes of the path in use are the evidence for a change to another path.
        let may_be_replaced = self.carries(id, now) && self.alive_paths().next().is_some();
        if is_dead && !may_be_replaced {
            return standby;
        }

        let Some(selected) = self.selected else { return ProbeRate::Preferred };
        if id == selected.id {
            return self.selected_probe_rate(path, now);
        }
        if !self.may_not_work(selected.id, now) {
            return if id.is_direct() && id < selected.id { ProbeRate::Preferred } else { standby };
        }

        // This path may have to replace the selected one.
        if is_alive && self.has_better_replacement(id, selected) {
            standby
        } else if !has_traffic {
            ProbeRate::SuspectIdle
        } else if is_alive {
            ProbeRate::Failover
        } else {
            ProbeRate::Active
        }
    }

    /// Returns whether the selected path is in doubt: it is not alive, is suspect, or has not replied since
    /// its traffic began.
    fn may_not_work(&self, selected: PathId, now: Instant) -> bool {
        match self.paths.get(&selected) {
            Some(path) if !self.awaits_survey() => {
                !path.health.is_alive()
                    || path.health.is_suspect(self.traffic.max_reply_wait(now), now)
                    || self.selected_probe_rate(path, now) == ProbeRate::Revalidate
            }
            // The kernel may forward by fastdp although it is not probed.
            _ => selected.is_encrypted() || self.is_transport_down(selected),
        }
    }

    /// Returns whether a better path than `id` has replied since the selected one did. Until then, `id` is
    /// probed often too, because one fault may have stopped several.
    fn has_better_replacement(&self, id: PathId, selected: SelectedPath) -> bool {
        let last_reply = self.paths.get(&selected.id).map(|path| path.health.last_reply_or_start());
        self.paths.range(..id).any(|(&other, path)| {
            other != selected.id && path.health.is_alive() && path.health.last_answered_probe > last_reply
        })
    }

    /// Returns the rate of the selected path. When traffic begins, its last reply may be seconds old, so it
    /// is probed fast until the next one.
    fn selected_probe_rate(&self, path: &PathState, now: Instant) -> ProbeRate {
        let is_alive = path.health.is_alive();
        let Some(traffic_start) = self.traffic.own_since(now) else {
            let is_sound = is_alive && !path.health.is_suspect(self.traffic.max_reply_wait(now), now);
            return if is_sound { ProbeRate::SelectedIdle } else { ProbeRate::SuspectIdle };
        };
        let is_unconfirmed = path.health.last_reply.is_some_and(|reply| reply < traffic_start);
        if is_alive && is_unconfirmed { ProbeRate::Revalidate } else { ProbeRate::Active }
    }
}
