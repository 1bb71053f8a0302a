//! Sends the probes that are due, within the budget.
//!
//! Each path gets small probes that test whether it replies. A path that replies also gets large ones that test its MTU. A path
//! is *suspect* while a reply is late.
//!
//! In a large mesh, an idle peer waits in a queue, the *survey*, for its first probe of `fastdp`. It has its *turn* when it
//! leaves the queue. A peer without a link is *distant*: once `fastdp` to it works, it *rests* without probes until it has
//! traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::PeerName;

use super::health::{Health, SuspectPolicy};
use super::peer::{PathId, PathState, PeerState};
use super::schedule::ProbeRate;
use super::{Output, Overlay};
use crate::{Path, Probe};

/// When a peer's next probe is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ProbeTimer {
    /// When the probe is due. In the past if the budget was used up. It orders the peers that wait for the budget.
    pub(super) at: Instant,
    /// When to try to send it.
    pub(super) wake: Instant,
}

impl ProbeTimer {
    const fn on_time(at: Instant) -> Self {
        Self { at, wake: at }
    }

    fn earliest(self, other: Self) -> Self {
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
    pub(super) fn set(&mut self, peer: PeerName, timer: Option<ProbeTimer>) {
        if let Some(old) = self.by_peer.remove(&peer) {
            self.by_wake.remove(&(old.wake, peer));
        }
        self.by_peer.extend(timer.map(|timer| (peer, timer)));
        self.by_wake.extend(timer.map(|timer| (timer.wake, peer)));
    }

    pub(super) fn next(&self) -> Option<Instant> {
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

/// How one path is probed now.
#[derive(Clone, Copy)]
struct LivenessProbing {
    rate: ProbeRate,
    suspect: SuspectPolicy,
    urgent: bool,
}

impl Overlay {
    /// Sends the probes of one peer that are due, and sets its timer.
    pub(super) fn probe(&mut self, peer: PeerName, state: &mut PeerState, now: Instant) {
        let waiting_since = state.awaits_survey_since;
        self.update_survey(peer, state, now);
        if is_resting(state, now) {
            self.budget.remove_paths(std::mem::take(&mut state.probed_paths));
            return self.timers.set(peer, None);
        }
        let mut timers = self.probe_paths(peer, state, now);
        let is_unprobed = state.paths.get(&PathId::FASTDP).is_some_and(|path| !path.health.was_probed());
        if is_unprobed && !state.traffic.has_any(now) {
            // If the budget has refused the probe of the survey, the peer keeps its turn.
            state.awaits_survey_since = state.awaits_survey_since.or(waiting_since);
        }
        timers.extend(state.session_until.map(ProbeTimer::on_time));
        self.timers.set(peer, timers.into_iter().reduce(ProbeTimer::earliest));
    }

    /// Sends the small and the large probes that are due on each path to a peer. Returns the timers of the next ones.
    fn probe_paths(&mut self, peer: PeerName, state: &mut PeerState, now: Instant) -> Vec<ProbeTimer> {
        let rates = state.probe_rates(now);
        let has_traffic = state.traffic.has_any(now);
        let max_reply_wait = state.traffic.max_reply_wait(now);
        let suspect_rate = if has_traffic { ProbeRate::Revalidate } else { ProbeRate::SuspectIdle };
        let suspect = SuspectPolicy { max_reply_wait, probe_interval: self.budget.interval(suspect_rate) };
        let shows_loss = |(id, rate): &(PathId, ProbeRate)| {
            state.paths.get(id).is_some_and(|path| may_lose_packets(path, *rate, max_reply_wait, now))
        };
        let urgent = state.traffic.is_sending(now) && rates.iter().any(shows_loss);
        // The budget counts the peer's paths again, at their new rates.
        self.budget.remove_paths(std::mem::take(&mut state.probed_paths));
        let mut timers: Vec<ProbeTimer> = Vec::with_capacity(2 * rates.len());
        for (id, rate) in rates {
            let rate = self.budget.add_path(rate, &mut state.probed_paths);
            let in_use = state.carries(id, now);
            let Some(path_state) = state.paths.get_mut(&id) else { continue };
            let probing = LivenessProbing { rate, suspect, urgent };
            timers.push(self.probe_liveness(peer, path_state, probing, now));
            if path_state.health.is_alive() {
                timers.push(self.probe_size(peer, path_state, in_use, now));
            }
        }
        timers
    }

    /// Lets an idle peer of a large mesh wait in the survey for its first probe of `fastdp`, until its turn or traffic comes.
    fn update_survey(&mut self, peer: PeerName, state: &mut PeerState, now: Instant) {
        let is_idle = is_idle_in_large_mesh(state, now);
        let waiting_since = state.awaits_survey_since.take();
        // A peer that waited and is no longer in the queue has its turn: the survey has removed it.
        let mut has_turn = false;
        if let Some(since) = waiting_since {
            has_turn = !self.survey.remove(peer, since);
        }
        let Some(fastdp) = state.paths.get_mut(&PathId::FASTDP) else { return };
        if fastdp.health.was_probed() {
            return;
        }
        if waiting_since.is_some() {
            // The time of waiting must not count as silence of the path.
            fastdp.health = Health::new(now);
        }
        if is_idle && !has_turn {
            let since = waiting_since.unwrap_or(now);
            state.awaits_survey_since = Some(since);
            self.survey.add(peer, since);
        }
    }

    /// Sends a small probe if one is due.
    fn probe_liveness(
        &mut self,
        peer: PeerName,
        path_state: &mut PathState,
        probing: LivenessProbing,
        now: Instant,
    ) -> ProbeTimer {
        let LivenessProbing { rate, suspect, urgent } = probing;
        let interval = self.budget.interval(rate);
        let at = path_state.health.next_probe_at(interval, suspect);
        if at > now {
            return ProbeTimer::on_time(at);
        }
        if let Err(wake) = self.budget.take_probe(rate, now) {
            return ProbeTimer { at, wake };
        }
        let nonce = self.send_probe(peer, path_state.path, 0, urgent);
        path_state.health.on_probe_sent(nonce, now);
        ProbeTimer::on_time(path_state.health.next_probe_at(interval, suspect))
    }

    /// Sends a probe for the path MTU if one is due.
    fn probe_size(
        &mut self,
        peer: PeerName,
        path_state: &mut PathState,
        in_use: bool,
        now: Instant,
    ) -> ProbeTimer {
        let at = path_state.pmtu.due();
        if at > now {
            return ProbeTimer::on_time(at);
        }
        // Pays for the largest possible size, because the size is not known yet.
        if let Err(wake) = self.budget.take_size_probe(path_state.pmtu.max_packet(), now) {
            return ProbeTimer { at, wake };
        }
        if let Some(len) = path_state.pmtu.poll(self.next_nonce, in_use, &path_state.health, now) {
            self.send_probe(peer, path_state.path, len, false);
        }
        ProbeTimer::on_time(path_state.pmtu.due())
    }

    /// Queues a probe. Returns its nonce.
    fn send_probe(&mut self, peer: PeerName, path: Path, packet_len: u32, urgent: bool) -> u64 {
        let nonce = self.next_nonce;
        self.next_nonce = nonce.wrapping_add(1);
        self.outputs.push_back(Output::Probe(Probe { peer, path, nonce, packet_len, urgent }));
        nonce
    }
}

/// Returns whether a peer of a large mesh has no traffic, and nothing shows that `fastdp` to it fails.
fn is_idle_in_large_mesh(state: &PeerState, now: Instant) -> bool {
    state.info.is_sparse && !state.traffic.has_any(now) && !state.is_failing(PathId::FASTDP, now)
}

/// Returns whether a peer gets no probes at all. An idle distant peer is probed only in its turn of the survey, so that its first
/// packets find a path that works. A neighbour never rests, because it may have to relay.
fn is_resting(state: &PeerState, now: Instant) -> bool {
    let Some(fastdp) = state.paths.get(&PathId::FASTDP) else { return false };
    let is_proven = fastdp.health.is_alive() && !fastdp.health.has_unanswered() && fastdp.pmtu.is_settled();
    state.info.is_distant && (state.awaits_survey() || (is_proven && is_idle_in_large_mesh(state, now)))
}

/// Returns whether packets to the peer may be lost, judging by one of its paths.
fn may_lose_packets(path_state: &PathState, rate: ProbeRate, max_reply_wait: Duration, now: Instant) -> bool {
    let is_suspect = path_state.health.is_alive() && path_state.health.is_suspect(max_reply_wait, now);
    match rate {
        // Another path, the one in use, is suspect or down.
        ProbeRate::Failover => true,
        ProbeRate::Revalidate => is_suspect || path_state.health.has_unanswered(),
        ProbeRate::Active => is_suspect,
        ProbeRate::Preferred
        | ProbeRate::SuspectIdle
        | ProbeRate::SelectedIdle
        | ProbeRate::Standby
        | ProbeRate::StandbyIdle => false,
    }
}
