//! Sends the probes that are due, within the budget. [`super::rates`] decides which paths get them, and how
//! often.
//!
//! Small probes test whether a path replies. A path that replies also gets large ones, which test its MTU. A
//! path with traffic that has lost a probe gets extra ones, which measure its [loss](super::loss).
//!
//! A bond or an ECMP route chooses a link by the UDP ports. VXLAN spreads the flows of pods over many source
//! ports, so the probes that measure its loss vary their port, too. After a lost one, the regular probes keep
//! to one port until a reply arrives. So a dead link among several causes loss, but a path goes down and
//! returns only with the link of that one port. An encrypted tunnel has the same ports for all its packets.

use std::time::Instant;

use weave_proto::PeerName;

use super::health::{Health, SuspectPolicy};
use super::loss::MAX_SILENCE;
use super::peer::{PathId, PathState, PeerState};
use super::pmtu::Usage;
use super::schedule::ProbeRate;
use super::timers::ProbeTimer;
use super::{Output, Overlay};
use crate::Probe;

/// The [`Probe::packet_len`] that asks for no padding.
const SMALLEST_PROBE: u32 = 0;
/// The [`Probe::packet_len`] of an extra probe. It adds no padding either, but only [`SMALLEST_PROBE`] takes
/// part in the choice of sleeve's port, which expects a reply to each request before the next one.
pub(super) const EXTRA_PROBE_LEN: u32 = 1;

/// How the small probes of one path are sent.
#[derive(Clone, Copy)]
struct LivenessProbes {
    rate: ProbeRate,
    suspect: SuspectPolicy,
    /// Whether they inform the peer that packets may be lost.
    urgent: bool,
    varies_port: bool,
}

impl Overlay {
    /// Sends the probes of one peer that are due, and sets its timer.
    pub(super) fn probe(&mut self, peer: PeerName, state: &mut PeerState, now: Instant) {
        let rates = state.probe_rates(now);
        state.forget_unprobed_paths(&rates, now);
        let urgent = state.may_lose_packets(&rates, now);
        let suspect = self.budget.suspect_policy(&state.traffic, now);

        // The peer must also be updated when its need for a session or a link ends.
        let ends_of_needs = [state.session_until, state.link_needed_until(now)];
        let mut timers: Vec<ProbeTimer> =
            ends_of_needs.into_iter().flatten().map(ProbeTimer::on_time).collect();

        // The budget counts the peer's paths again, at their new rates.
        self.budget.remove_paths(std::mem::take(&mut state.probed_paths));
        for (id, rate) in rates {
            let rate = self.budget.add_path(rate, &mut state.probed_paths);
            let usage = state.usage(id, now);
            let Some(path) = state.paths.get_mut(&id) else { continue };

            let is_fair_sample = is_fair_sample(id, &path.health, now);
            let varies_port = id == PathId::FASTDP && usage == Usage::InUse && is_fair_sample;
            let probes = LivenessProbes { rate, suspect, urgent, varies_port };
            let nonce = self.next_nonce;
            timers.push(self.probe_liveness(peer, path, probes, now));
            let has_sent = self.next_nonce != nonce;

            // An idle path that is only kept alive may be metered, so it gets no large probes.
            if path.health.is_alive() && rate != ProbeRate::KeepAlive {
                timers.push(self.probe_size(peer, path, usage, now));
            }

            if has_sent
                && is_fair_sample
                && let Some(meter) = state.active_loss_meter(id, now)
            {
                meter.on_probe_sent(nonce, now);
            }
            timers.extend(self.probe_loss(peer, state, id, now));
        }
        state.loss.take_if(|loss| now >= loss.meter.expires_at());
        timers.extend(state.loss.as_ref().map(|loss| ProbeTimer::on_time(loss.meter.expires_at())));

        match timers.into_iter().reduce(ProbeTimer::earliest) {
            Some(timer) => self.timers.set(peer, timer),
            None => self.timers.remove(peer),
        }
    }

    /// Sends a small probe if one is due. Returns the timer of the next one.
    fn probe_liveness(
        &mut self,
        peer: PeerName,
        state: &mut PathState,
        probes: LivenessProbes,
        now: Instant,
    ) -> ProbeTimer {
        let LivenessProbes { rate, suspect, urgent, varies_port } = probes;
        let interval = self.budget.interval(rate);
        let at = state.health.next_probe_at(rate, interval, suspect);
        if at > now {
            return ProbeTimer::on_time(at);
        }
        if let Err(wake) = self.budget.take_probe(rate, now) {
            return ProbeTimer { at, wake };
        }

        let nonce = self.next_nonce;
        state.health.on_probe_sent(nonce, now);
        self.send(Probe { peer, path: state.path, nonce, packet_len: SMALLEST_PROBE, urgent, varies_port });
        ProbeTimer::on_time(state.health.next_probe_at(rate, interval, suspect))
    }

    /// Sends a probe for the path MTU if one is due. Returns the timer of the next one.
    fn probe_size(
        &mut self,
        peer: PeerName,
        state: &mut PathState,
        usage: Usage,
        now: Instant,
    ) -> ProbeTimer {
        if usage == Usage::InUse {
            state.pmtu.on_use(now);
        }
        let at = state.pmtu.due();
        if at > now {
            return ProbeTimer::on_time(at);
        }

        // Pays for the largest possible size, because the size is not known yet.
        if let Err(wake) = self.budget.take_size_probe(state.pmtu.max_packet(), now) {
            return ProbeTimer { at, wake };
        }
        let nonce = self.next_nonce;
        if let Some(packet_len) = state.pmtu.poll(nonce, usage, &state.health, now) {
            self.send(Probe { peer, path: state.path, nonce, packet_len, urgent: false, varies_port: false });
        }
        ProbeTimer::on_time(state.pmtu.due())
    }

    /// Sends an extra probe if one is due. Returns the timer of the next one. If the budget is used up, the next
    /// attempt waits for the peer's next update, so that many lossy paths do not cause many wake-ups.
    fn probe_loss(
        &mut self,
        peer: PeerName,
        state: &mut PeerState,
        id: PathId,
        now: Instant,
    ) -> Option<ProbeTimer> {
        let path = state.paths.get(&id)?.path;
        let meter = state.active_loss_meter(id, now)?;
        if meter.extra_probe_at(now)? <= now {
            if !self.budget.take_extra_probe(now) {
                return None;
            }
            let nonce = self.next_nonce;
            meter.on_probe_sent(nonce, now);
            let varies_port = id == PathId::FASTDP;
            self.send(Probe { peer, path, nonce, packet_len: EXTRA_PROBE_LEN, urgent: false, varies_port });
        }
        meter.extra_probe_at(now).map(ProbeTimer::on_time)
    }

    /// Queues a probe that has `next_nonce`, and uses that nonce up.
    fn send(&mut self, probe: Probe) {
        self.next_nonce = probe.nonce.wrapping_add(1);
        self.outputs.push_back(Output::Probe(probe));
    }
}

/// Returns whether a small probe that is sent now counts for the path's loss.
///
/// Without a reply since the last probe, `sleeve` sends on two ports and `fastdp` keeps to one, so that probe
/// does not stand for the packets of pods.
fn is_fair_sample(path: PathId, health: &Health, now: Instant) -> bool {
    let has_recent_reply = health.last_reply.is_some_and(|reply| now < reply + MAX_SILENCE);
    let changes_ports = path == PathId::SLEEVE || path == PathId::FASTDP;
    health.has_reply_since_last_probe() || (has_recent_reply && !changes_ports)
}
