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

/// Whether a link with a TCP target is needed.
#[derive(Debug, Clone, Copy, Default)]
enum Need {
    #[default]
    Unneeded,
    /// Until this time, UDP is tried alone.
    NeededFrom(Instant),
}

/// Spaces the attempts at one target.
#[derive(Debug, Default)]
struct Retries {
    /// `None` before the first attempt has ended.
    next: Option<Instant>,
    backoff: Backoff,
    /// The end of the [`RESTART_PERIOD`].
    restarting_until: Option<Instant>,
}

impl Retries {
    fn back_off(&mut self, rng: &mut impl Rng, now: Instant) {
        self.next = Some(now + self.backoff.next(rng));
    }

    fn on_failure(&mut self, rng: &mut impl Rng, now: Instant) {
        if self.restarting_until.is_some_and(|until| now < until) {
            self.next = Some(now + with_jitter(RESTART_INTERVAL, rng));
        } else {
            self.back_off(rng, now);
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct TcpTarget {
    /// The peer that this target or its twin has led to.
    pub(crate) peer: Option<PeerName>,
    /// The attempt that has no result yet.
    pub(crate) dial: Option<DialId>,
    need: Need,
    retries: Retries,
    pub(crate) last_error: Option<Reason>,
}

impl TcpTarget {
    /// Returns when to dial. `None` during an attempt, and while no link is needed.
    pub(crate) fn due(&self) -> Option<Instant> {
        if self.dial.is_some() {
            return None;
        }
        let Need::NeededFrom(first) = self.need else { return None };
        Some(self.retries.next.map_or(first, |retry| retry.max(first)))
    }

    /// Takes the peer of the `twins`, unless the known one is reachable.
    fn update_peer(&mut self, twins: &[SocketAddr], udp: &AddressBook, view: MeshView<'_>) {
        if self.peer.is_some_and(|peer| is_reachable(peer, view)) {
            return;
        }
        if let Some(peer) = reachable_peer_at(twins, udp, view) {
            self.peer = Some(peer);
        }
    }

    fn update_need(&mut self, twins: &[SocketAddr], udp: &AddressBook, view: MeshView<'_>, now: Instant) {
        let mut twin_entries = twins.iter().filter_map(|&addr| udp.entry(addr));
        let is_own_address =
            self.is_own_address() || twin_entries.any(|twin| twin.phase == Phase::OwnAddress);
        let is_needed = !is_own_address && self.peer.is_none_or(|peer| needs_tcp_link(peer, udp, view));
        self.need = match self.need {
            Need::Unneeded if is_needed => Need::NeededFrom(now + FALLBACK_DELAY),
            Need::NeededFrom(first) if is_needed => Need::NeededFrom(first),
            Need::Unneeded | Need::NeededFrom(_) => Need::Unneeded,
        };
    }

    fn on_tcp_link_ended(&mut self, link: &Link, reason: &Reason, now: Instant) {
        self.last_error = Some(reason.clone());
        // UDP had its time while the link was up.
        self.need = Need::NeededFrom(now);
        let may_restart =
            link.is_confirmed() && reason.refusal_code().is_none_or(|code| code == RefusalCode::Goodbye);
        if may_restart {
            self.retries.restarting_until = Some(now + RESTART_PERIOD);
        }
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
        state.retries.next = None;
        state.retries.backoff = Backoff::default();
        state.last_error = None;
    }

    /// Marks all targets as needed from now, without the [`FALLBACK_DELAY`]. Call [`Self::update`] before the
    /// next dial: it takes the mark from those that need no link.
    pub(crate) fn skip_delay(&mut self, now: Instant) {
        for state in self.0.values_mut() {
            state.need = Need::NeededFrom(now);
        }
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(&Target) -> bool) {
        self.0.retain(|target, _| keep(target));
    }

    /// Returns the peer of the TCP target with this twin.
    pub(crate) fn peer_at_host_of(&self, twin: &Target) -> Option<PeerName> {
        self.iter().filter(|(target, _)| target.has_host_of(twin)).find_map(|(_, state)| state.peer)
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
            state.update_peer(&twins, udp, view);
            state.update_need(&twins, udp, view, now);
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
            state.retries.back_off(rng, now);
            state.peer = Some(peer);
            state.last_error = None;
        }
    }

    /// Notes that an attempt has failed. Returns a notice if the reason is new, unless this peer has reached
    /// itself.
    pub(crate) fn on_dial_failed(
        &mut self,
        dial: DialId,
        reason: Reason,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Output> {
        let (target, state) = self.end_attempt(dial)?;
        state.retries.on_failure(rng, now);

        let notice = Notice::TcpDialFailed { target: target.clone(), text: reason.text.clone() };
        let is_new = state.last_error.as_ref() != Some(&reason);
        state.last_error = Some(reason);
        if is_new && !state.is_own_address() { Some(Output::Notify(notice)) } else { None }
    }

    /// Notes that a link has ended, also one by UDP or one that the other peer never accepted.
    pub(crate) fn on_link_ended(&mut self, link: &Link, reason: &Reason, now: Instant) {
        for state in self.0.values_mut().filter(|state| state.peer == Some(link.peer())) {
            if link.since + STABLE_AFTER <= now {
                state.retries.backoff.reset();
            }
            if link.is_tcp() {
                state.on_tcp_link_ended(link, reason, now);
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

/// Returns whether to dial a peer by TCP. If it is reachable through others, a dial by UDP must have failed
/// first. The missing link alone proves nothing, because a large mesh does not dial every peer.
fn needs_tcp_link(peer: PeerName, udp: &AddressBook, view: MeshView<'_>) -> bool {
    !view.links.has(peer) && (!is_reachable(peer, view) || udp.is_silent(peer))
}
