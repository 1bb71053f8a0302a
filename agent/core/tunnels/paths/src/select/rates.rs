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

    /// Forgets the replies on unselected encrypted paths that get no more probes. Such a path must reply
    /// again before it is selected.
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
        match rate {
            // A path has this rate only while the selected one is in doubt.
            ProbeRate::Failover => true,
            ProbeRate::Revalidate => path.health.has_unanswered(),
            ProbeRate::Active => path.health.is_alive() && self.is_suspect(path, now),
            ProbeRate::Preferred
            | ProbeRate::SuspectIdle
            | ProbeRate::SelectedIdle
            | ProbeRate::Standby
            | ProbeRate::StandbyIdle
            | ProbeRate::KeepAlive
            | ProbeRate::Retry => false,
        }
    }

    fn is_suspect(&self, path: &PathState, now: Instant) -> bool {
        path.health.is_suspect(self.traffic.max_reply_wait(now), now)
    }

    /// Returns the rate of a path to a peer whose paths are all probed.
    fn probe_rate(&self, id: PathId, path: &PathState, now: Instant) -> ProbeRate {
        // Relayed packets use the encrypted direct paths, whichever path the peer's own packets take.
        if self.traffic.is_relaying && id.is_encrypted() && id.is_direct() {
            return ProbeRate::Active;
        }
        if path.health.is_new(now) {
            // If packets wait for the first reply, each lost probe delays them.
            return if self.awaits_path() { ProbeRate::Revalidate } else { ProbeRate::Active };
        }

        let is_dead = !path.health.is_alive() && now >= path.health.last_reply_or_start() + DEAD_PATH_AFTER;
        // Lost probes of the path in use are the evidence for a change to another path.
        let may_be_replaced = self.carries(id, now) && self.alive_paths().next().is_some();
        if is_dead && !may_be_replaced {
            return self.standby_rate(now);
        }

        let Some(selected) = self.selected else { return ProbeRate::Preferred };
        if id == selected.id {
            self.selected_probe_rate(path, now)
        } else if self.may_not_work(selected.id, now) {
            self.replacement_rate(id, path, selected, now)
        } else if id.is_direct() && id.is_better_than(selected.id) {
            ProbeRate::Preferred
        } else {
            self.standby_rate(now)
        }
    }

    /// Returns the rate of a path that is not needed at present.
    fn standby_rate(&self, now: Instant) -> ProbeRate {
        if self.traffic.has_own(now) { ProbeRate::Standby } else { ProbeRate::StandbyIdle }
    }

    /// Returns the rate of a path that may have to replace the `selected` one.
    fn replacement_rate(
        &self,
        id: PathId,
        path: &PathState,
        selected: SelectedPath,
        now: Instant,
    ) -> ProbeRate {
        let is_alive = path.health.is_alive();
        if is_alive && self.has_better_replacement(id, selected) {
            self.standby_rate(now)
        } else if !self.traffic.has_own(now) {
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
                    || self.is_suspect(path, now)
                    || self.selected_probe_rate(path, now) == ProbeRate::Revalidate
            }
            // The kernel may forward by fastdp although it is not probed.
            Some(_) | None => selected.is_encrypted() || self.is_transport_down(selected),
        }
    }

    /// Returns whether a better path than `id` has replied since the selected one did. Until then, `id` is
    /// probed often too, because one fault may have stopped several.
    fn has_better_replacement(&self, id: PathId, selected: SelectedPath) -> bool {
        let last_reply = self.paths.get(&selected.id).map(|path| path.health.last_reply_or_start());
        // The paths are ordered from best to worst.
        self.paths.range(..id).any(|(&other, path)| {
            other != selected.id && path.health.is_alive() && path.health.last_answered_probe > last_reply
        })
    }

    /// Returns the rate of the selected path. When traffic begins, its last reply may be seconds old, so it
    /// is probed fast until the next one.
    fn selected_probe_rate(&self, path: &PathState, now: Instant) -> ProbeRate {
        let is_alive = path.health.is_alive();
        let Some(traffic_start) = self.traffic.own_since(now) else {
            let is_sound = is_alive && !self.is_suspect(path, now);
            return if is_sound { ProbeRate::SelectedIdle } else { ProbeRate::SuspectIdle };
        };
        let is_unconfirmed = path.health.last_reply.is_some_and(|reply| reply < traffic_start);
        if is_alive && is_unconfirmed { ProbeRate::Revalidate } else { ProbeRate::Active }
    }
}
