//! Sends the probes that are due, within the budget. [`super::rates`] decides which paths get them, and how
//! often.
//!
//! Small probes test whether a path replies. A path that replies also gets large ones, which test its MTU.

use std::time::Instant;

use weave_proto::PeerName;

use super::peer::{PathState, PeerState};
use super::pmtu::Usage;
use super::schedule::ProbeRate;
use super::timers::ProbeTimer;
use super::{Output, Overlay};
use crate::Probe;

impl Overlay {
    /// Sends the probes of one peer that are due, and sets its timer.
    pub(super) fn probe(&mut self, peer: PeerName, state: &mut PeerState, now: Instant) {
        let rates = state.probe_rates(now);
        state.forget_unprobed_paths(&rates, now);
        let urgent = state.may_lose_packets(&rates, now);
        let suspect = self.budget.suspect_policy(&state.traffic, now);

        let mut timers = Vec::new();
        if let Some(until) = state.session_until {
            timers.push(ProbeTimer::on_time(until));
        }
        if let Some(until) = state.link_needed_until(now) {
            timers.push(ProbeTimer::on_time(until));
        }

        // The budget counts the peer's paths again, at their new rates.
        self.budget.remove_paths(std::mem::take(&mut state.probed_paths));
        for (id, rate) in rates {
            let rate = self.budget.add_path(rate, &mut state.probed_paths);
            let interval = self.budget.interval(rate);
            let usage = state.usage(id, now);
            let Some(path) = state.paths.get_mut(&id) else { continue };

            let at = path.health.next_probe_at(rate, interval, suspect);
            let timer = if at > now {
                ProbeTimer::on_time(at)
            } else {
                match self.budget.take_probe(rate, now) {
                    Ok(()) => {
                        self.send_small_probe(peer, path, urgent, now);
                        ProbeTimer::on_time(path.health.next_probe_at(rate, interval, suspect))
                    }
                    Err(wake) => ProbeTimer { at, wake },
                }
            };
            timers.push(timer);

            if path.health.is_alive() && rate != ProbeRate::KeepAlive {
                timers.push(self.probe_size(peer, path, usage, now));
            }
        }
        self.timers.set(peer, timers.into_iter().reduce(ProbeTimer::earliest));
    }

    fn send_small_probe(&mut self, peer: PeerName, state: &mut PathState, urgent: bool, now: Instant) {
        let nonce = self.next_nonce;
        state.health.on_probe_sent(nonce, now);
        self.send(Probe { peer, path: state.path, nonce, packet_len: 0, urgent });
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
            self.send(Probe { peer, path: state.path, nonce, packet_len, urgent: false });
        }
        ProbeTimer::on_time(state.pmtu.due())
    }

    fn send(&mut self, probe: Probe) {
        self.next_nonce = probe.nonce.wrapping_add(1);
        self.outputs.push_back(Output::Probe(probe));
    }
}
