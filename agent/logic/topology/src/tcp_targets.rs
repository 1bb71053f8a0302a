//! Decides when to dial the TCP targets: only while UDP does not reach their peers.
//!
//! A link by UDP replaces one by TCP (`links.rs`), and the connector goes on dialling UDP. So a peer returns
//! to UDP by itself.
//!
//! A TCP target is not resolved here, because only a proxy may be able to. The *twin* of a TCP target is a
//! UDP target with the same host. A join token has both. The two are taken to lead to the same peer, so a
//! node whose UDP works never opens a TCP connection to find out who listens there.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::PeerName;
use weave_proto::peer::RefusalCode;

use crate::address_book::{AddressBook, Phase, STABLE_AFTER};
use crate::backoff::{Backoff, with_jitter};
use crate::links::Link;
use crate::mesh_snapshot::MeshView;
use crate::target_resolver::TargetResolver;
use crate::{DialId, Notice, Output, Reason, Target};

/// How long UDP is tried alone. A link by UDP takes milliseconds, and an attempt without an answer fails
/// within this time.
pub(crate) const FALLBACK_DELAY: Duration = Duration::from_secs(3);
/// For how long after the end of a link by TCP no backoff applies. The other agent may be restarting, and
/// cannot dial back.
const RESTART_PERIOD: Duration = Duration::from_secs(1);
/// Time between two attempts within [`RESTART_PERIOD`].
const RESTART_INTERVAL: Duration = Duration::from_millis(80);

#[derive(Debug, Default)]
pub(crate) struct TcpTarget {
    /// The peer that this target or its twin has led to.
    pub(crate) peer: Option<PeerName>,
    /// The attempt that has no result yet.
    pub(crate) dial: Option<DialId>,
    /// Since when a link by TCP is needed. `None` while it is not.
    needed_since: Option<Instant>,
    retry_at: Option<Instant>,
    backoff: Backoff,
    /// The end of the [`RESTART_PERIOD`].
    restarting_until: Option<Instant>,
    pub(crate) last_error: Option<Reason>,
}

impl TcpTarget {
    /// Returns when to dial. `None` during an attempt, and while no link is needed.
    pub(crate) fn due(&self) -> Option<Instant> {
        if self.dial.is_some() {
            return None;
        }
        let first = self.needed_since? + FALLBACK_DELAY;
        Some(self.retry_at.map_or(first, |retry_at| retry_at.max(first)))
    }

    fn is_own_address(&self) -> bool {
        self.last_error
            .as_ref()
            .is_some_and(|error| error.refusal_code() == Some(RefusalCode::SelfConnection))
    }
}

#[derive(Debug, Default)]
pub(crate) struct TcpTargets(BTreeMap<Target, TcpTarget>);

impl TcpTargets {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Target, &TcpTarget)> {
        self.0.iter()
    }

    /// Adds a target, or forgets its failures.
    pub(crate) fn add(&mut self, target: Target) {
        let state = self.0.entry(target).or_default();
        state.retry_at = None;
        state.backoff = Backoff::default();
        state.last_error = None;
    }

    /// Lets the targets that are needed now be dialled without the [`FALLBACK_DELAY`].
    pub(crate) fn skip_delay(&mut self, now: Instant) {
        for state in self.0.values_mut() {
            state.needed_since = now.checked_sub(FALLBACK_DELAY);
        }
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&Target) -> bool) {
        self.0.retain(|target, _| keep(target));
    }

    /// Returns the peer of the TCP target whose twin is `udp`.
    pub(crate) fn peer_at_host_of(&self, udp: &Target) -> Option<PeerName> {
        self.iter().filter(|(target, _)| target.has_host_of(udp)).find_map(|(_, state)| state.peer)
    }

    /// Updates which targets are needed.
    pub(crate) fn update(
        &mut self,
        view: MeshView<'_>,
        resolver: &TargetResolver,
        udp: &AddressBook,
        now: Instant,
    ) {
        for (target, state) in &mut self.0 {
            let twins = resolver.addresses_at_host_of(target);
            if !state.peer.is_some_and(|peer| is_reachable(peer, view))
                && let Some(peer) = reachable_peer_at(&twins, udp, view)
            {
                state.peer = Some(peer);
            }

            let mut twin_entries = twins.iter().filter_map(|&addr| udp.entry(addr));
            let is_own_address =
                state.is_own_address() || twin_entries.any(|twin| twin.phase == Phase::OwnAddress);
            if !is_own_address && state.peer.is_none_or(|peer| needs_tcp_link(peer, udp, view)) {
                state.needed_since.get_or_insert(now);
            } else {
                state.needed_since = None;
            }
        }
    }

    /// Starts the attempts that are due.
    pub(crate) fn dial_due(&mut self, mut new_id: impl FnMut() -> DialId, now: Instant) -> Vec<Output> {
        let mut outputs = Vec::new();
        for (target, state) in &mut self.0 {
            if state.due().is_some_and(|due| due <= now) {
                let dial = new_id();
                state.dial = Some(dial);
                outputs.push(Output::DialTcp { dial, target: target.clone() });
            }
        }
        outputs
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.0.values().filter_map(TcpTarget::due).min()
    }

    /// Notes that an attempt has led to a link. The backoff grows here too, because the other peer may still
    /// refuse the link.
    pub(crate) fn on_link(&mut self, dial: DialId, peer: PeerName, rng: &mut impl Rng, now: Instant) {
        if let Some((_, state)) = self.end_attempt(dial) {
            state.retry_at = Some(now + state.backoff.next(rng));
            state.peer = Some(peer);
            state.last_error = None;
        }
    }

    /// Notes that an attempt has failed. Returns a notice if the reason is new.
    pub(crate) fn on_dial_failed(
        &mut self,
        dial: DialId,
        reason: Reason,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Output> {
        let (target, state) = self.end_attempt(dial)?;
        let is_restarting = state.restarting_until.is_some_and(|until| now < until);
        let delay = if is_restarting { with_jitter(RESTART_INTERVAL, rng) } else { state.backoff.next(rng) };
        state.retry_at = Some(now + delay);

        let notice = Notice::TcpDialFailed { target: target.clone(), text: reason.text.clone() };
        let is_new = state.last_error.as_ref() != Some(&reason);
        state.last_error = Some(reason);
        if is_new && !state.is_own_address() { Some(Output::Notify(notice)) } else { None }
    }

    /// Notes that a link has ended, also one by UDP or one that the other peer never accepted.
    pub(crate) fn on_link_ended(&mut self, link: &Link, reason: &Reason, now: Instant) {
        for state in self.0.values_mut().filter(|state| state.peer == Some(link.peer())) {
            if link.since + STABLE_AFTER <= now {
                state.backoff.reset();
            }
            if link.is_tcp() {
                state.last_error = Some(reason.clone());
                // UDP had its time while the link was up.
                state.needed_since = now.checked_sub(FALLBACK_DELAY);
                let may_restart = link.is_confirmed()
                    && reason.refusal_code().is_none_or(|code| code == RefusalCode::Goodbye);
                if may_restart {
                    state.restarting_until = Some(now + RESTART_PERIOD);
                }
            }
        }
    }

    fn end_attempt(&mut self, dial: DialId) -> Option<(&Target, &mut TcpTarget)> {
        let (target, state) = self.0.iter_mut().find(|(_, state)| state.dial == Some(dial))?;
        state.dial = None;
        Some((target, state))
    }
}

fn is_reachable(peer: PeerName, view: MeshView<'_>) -> bool {
    view.links.has(peer) || view.snapshot.graph().is_reachable(peer)
}

/// Returns the first reachable peer that is known at one of these UDP addresses.
fn reachable_peer_at(addresses: &[SocketAddr], udp: &AddressBook, view: MeshView<'_>) -> Option<PeerName> {
    addresses.iter().filter_map(|&addr| peer_at(addr, udp, view)).find(|&peer| is_reachable(peer, view))
}

/// Returns the peer that an address has led to, or else the one that is stored with this address.
fn peer_at(addr: SocketAddr, udp: &AddressBook, view: MeshView<'_>) -> Option<PeerName> {
    if let Some(peer) = udp.peer_at(addr) {
        return Some(peer);
    }
    let saved = view.peers.saved.expected().find(|peer| peer.underlay == Some(addr))?;
    Some(saved.name)
}

/// Returns whether to dial a peer by TCP. A large mesh needs no link with a reachable peer, unless UDP has
/// failed.
fn needs_tcp_link(peer: PeerName, udp: &AddressBook, view: MeshView<'_>) -> bool {
    !view.links.has(peer) && (!is_reachable(peer, view) || udp.is_silent(peer))
}
