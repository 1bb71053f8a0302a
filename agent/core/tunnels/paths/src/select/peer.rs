//! What the overlay knows of one peer, and which paths to it can be used.
//!
//! A path is *permitted* if both nodes support it and the rules for encryption allow it. It is *usable*, and
//! gets probes, if its transport is also up. It is *alive* while it replies. A *distant* peer is one in a
//! large mesh that has no link with this node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use weave_proto::local::status::EncryptionCause;
use weave_proto::peer::Features;
use weave_proto::{Names, PeerName};

use super::budget::PathCounts;
use super::health::Health;
use super::loss::LossMeter;
use super::pmtu::{Pmtu, Usage};
use super::relays::Relays;
use super::traffic::Traffic;
use crate::reason::Unusable;
use crate::{EncryptionMode, Method, Path, PeerInfo, SavedPath, Transport, Via};

/// A peer's place in the [survey](super::survey), the queue in which idle peers wait for their first probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum SurveyState {
    #[default]
    NotQueued,
    WaitsSince(Instant),
    /// The turn lasts until the budget has allowed the probe.
    HasTurn,
}

/// Identifies a path, and orders paths from best to worst. A relay is one path, whichever method leads to it
/// at present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PathId {
    Direct(Method),
    Relay(PeerName),
}

impl PathId {
    pub(crate) const FASTDP: Self = Self::Direct(Method::FastDp);
    pub(crate) const SLEEVE: Self = Self::Direct(Method::Sleeve);
    pub(crate) const QUIC: Self = Self::Direct(Method::Quic);

    pub(crate) const fn of(path: Path) -> Self {
        match path.via {
            Via::Direct => Self::Direct(path.method),
            Via::Relay(hop) => Self::Relay(hop),
        }
    }

    pub(crate) const fn transport(self) -> Transport {
        match self {
            Self::Direct(method) => Transport::Direct(method),
            Self::Relay(_) => Transport::Relay,
        }
    }

    pub(crate) fn is_better_than(self, other: Self) -> bool {
        self < other
    }

    pub(crate) const fn is_direct(self) -> bool {
        matches!(self, Self::Direct(_))
    }

    pub(crate) const fn is_encrypted(self) -> bool {
        match self {
            Self::Direct(method) => method.is_encrypted(),
            Self::Relay(_) => true,
        }
    }
}

/// The last reported state of a transport.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TransportState {
    Up { max_packet: u32 },
    Down { reason: String },
}

impl TransportState {
    pub(super) const fn is_up(&self) -> bool {
        matches!(self, Self::Up { .. })
    }
}

/// A path whose transport is up.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UsablePath {
    path: Path,
    /// The largest pod packet that this node's devices allow on it.
    max_packet: u32,
}

/// A path that is probed.
#[derive(Debug, Clone)]
pub(crate) struct PathState {
    pub(crate) path: Path,
    pub(crate) health: Health,
    pub(crate) pmtu: Pmtu,
}

/// The loss on one path. It is not part of [`PathState`], because heavy loss can interrupt the transport.
#[derive(Debug)]
pub(super) struct PathLoss {
    pub(super) id: PathId,
    pub(super) meter: LossMeter,
}

/// Why a path is selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SelectionBasis {
    /// It was selected before the agent restarted.
    Restored,
    /// Nothing shows that it fails. It needs no agent at the other end, or its first packets wait for a
    /// session.
    Assumed,
    /// No path replies, and it is the only one that needs no agent at the other end.
    LastResort,
    /// It replies.
    Alive,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SelectedPath {
    pub(crate) id: PathId,
    pub(crate) path: Path,
    pub(crate) basis: SelectionBasis,
    /// The path MTU when the path was last probed.
    pub(crate) mtu: Option<u32>,
}

impl SelectedPath {
    pub(super) const ASSUMED_SLEEVE: Self = Self {
        id: PathId::SLEEVE,
        path: Path::direct(Method::Sleeve),
        basis: SelectionBasis::Assumed,
        mtu: None,
    };

    /// Returns whether this is `sleeve`, selected without a reply. That is the path to a distant peer until
    /// its first packets have opened a session.
    pub(super) fn is_assumed_sleeve(self) -> bool {
        self.id == PathId::SLEEVE && self.basis == SelectionBasis::Assumed
    }
}

/// What the selection for one peer needs to know about this node and other peers.
pub(crate) struct SelectionContext<'a> {
    pub(crate) names: &'static Names,
    pub(crate) own_features: Features,
    /// Why packets must be encrypted. `None` if they need not be.
    pub(crate) encryption_cause: Option<EncryptionCause>,
    pub(super) relays: &'a Relays,
}

impl SelectionContext<'_> {
    pub(super) const fn requires_encryption(&self) -> bool {
        self.encryption_cause.is_some()
    }

    /// Returns the best path that the rules for encryption allow.
    pub(super) const fn best_path(&self) -> PathId {
        if self.requires_encryption() { PathId::SLEEVE } else { PathId::FASTDP }
    }
}

/// Whether there should be a QUIC connection for packets with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum QuicNeed {
    #[default]
    None,
    /// A better method may still become ready.
    Later,
    Immediate,
}

#[derive(Debug, Default)]
pub(crate) struct PeerState {
    pub(crate) info: PeerInfo,
    /// Whether the peer allows unencrypted packets, if it has said so.
    pub(crate) allows_plaintext: Option<bool>,
    /// The cause at the last selection. A change concerns the forwarding table even if the path stays.
    pub(super) last_encryption_cause: Option<EncryptionCause>,
    /// The source address of the peer's VXLAN packets, as the peer reports it.
    pub(crate) vxlan_source: Option<IpAddr>,
    pub(crate) transports: BTreeMap<Transport, TransportState>,
    /// Boxed, because a map reserves room for eleven values, and most peers of a large mesh have one path.
    pub(crate) paths: BTreeMap<PathId, Box<PathState>>,
    pub(crate) selected: Option<SelectedPath>,
    pub(super) traffic: Traffic,
    /// Measures the path that carries traffic, or has recently carried it.
    pub(super) loss: Option<Box<PathLoss>>,
    /// The number of probed paths, as the budget knows it.
    pub(super) probed_paths: PathCounts,
    pub(super) quic_need: QuicNeed,
    /// How often each path was recently replaced because it was down.
    pub(super) failures: BTreeMap<PathId, u32>,
    /// Since when each other path proves that the peer's agent runs, although the path in use does not reply.
    pub(super) agent_proven_since: BTreeMap<PathId, Instant>,
    pub(super) survey: SurveyState,
    /// Whether packets wait for a session if there is none.
    pub(super) queues_without_session: bool,
    /// Until when a distant peer needs a session because of its traffic.
    pub(super) session_until: Option<Instant>,
}

impl PeerState {
    /// Restores the path that was selected before the agent restarted.
    pub(crate) fn restored(saved: SavedPath) -> Self {
        let has_terms = saved.allows_plaintext || saved.forbids_plaintext;
        Self {
            allows_plaintext: has_terms.then_some(saved.allows_plaintext),
            vxlan_source: saved.vxlan_source,
            selected: saved.path.map(|path| SelectedPath {
                id: PathId::of(path),
                path,
                basis: SelectionBasis::Restored,
                mtu: saved.mtu,
            }),
            ..Self::default()
        }
    }

    /// Replaces what the mesh knows of the peer. Returns whether that concerns the forwarding table.
    pub(super) fn set_info(&mut self, info: PeerInfo) -> bool {
        let old = std::mem::replace(&mut self.info, info);
        let new = &self.info;
        // Terms are valid only for the peer's mode. On a link, new ones replace them, and may have arrived
        // already. A peer that never encrypts sends none.
        let (old_mode, new_mode) = (old.encryption_mode(), new.encryption_mode());
        let gets_new_terms = new.is_linked && new_mode != EncryptionMode::Never;
        if old_mode != EncryptionMode::Never && old_mode != new_mode && !gets_new_terms {
            self.allows_plaintext = None;
        }
        // Replies from the peer's former address prove nothing. An idle distant peer that has replied is not
        // probed again, so its paths must start again.
        if new.is_distant && old.underlay != new.underlay {
            self.paths.clear();
        }

        old.features != new.features
            || old.underlay != new.underlay
            || old.overlay != new.overlay
            || old.ranges != new.ranges
            || old.is_sparse != new.is_sparse
    }

    /// Returns all conceivable paths, best first.
    pub(crate) fn path_ids(&self) -> impl Iterator<Item = PathId> {
        let relays = self.info.relays.iter().copied().map(PathId::Relay);
        Method::ALL.into_iter().map(PathId::Direct).chain(relays)
    }

    /// Returns a path and its largest packet, or why it cannot be probed.
    pub(crate) fn usable(&self, id: PathId, context: &SelectionContext<'_>) -> Result<UsablePath, Unusable> {
        let path = self.permitted(id, context)?;
        // The session of a new link may be ready before the peer's address is published. `fastdp` cannot be
        // probed without that address, so a worse path would reply first and replace it. All direct paths by
        // UDP therefore wait for the address.
        let uses_tcp = id == PathId::QUIC && self.info.has_tcp_link();
        let needs_address = id.is_direct() && !uses_tcp;
        if needs_address && self.info.underlay.is_none() {
            return Err(Unusable::NoAddress);
        }
        match self.transports.get(&id.transport()) {
            Some(TransportState::Up { max_packet }) => Ok(UsablePath { path, max_packet: *max_packet }),
            Some(TransportState::Down { reason }) => Err(Unusable::Down(reason.clone())),
            None => Err(Unusable::NotReported),
        }
    }

    /// Returns a path whatever the state of its transport, or why it must not or cannot be used.
    pub(super) fn permitted(&self, id: PathId, context: &SelectionContext<'_>) -> Result<Path, Unusable> {
        match id {
            PathId::Direct(method) => {
                self.require_feature(method.feature(), context)?;
                if method == Method::FastDp && context.requires_encryption() {
                    return Err(Unusable::Unencrypted);
                }
                if method == Method::FastDp && self.info.underlay.is_none() {
                    return Err(Unusable::NoAddress);
                }
                Ok(Path::direct(method))
            }
            PathId::Relay(hop) => {
                self.require_feature(Features::RELAY, context)?;
                let method = context.relays.method(hop).ok_or(Unusable::NoRelay)?;
                Ok(Path::relay(method, hop))
            }
        }
    }

    pub(super) fn is_permitted(&self, id: PathId, context: &SelectionContext<'_>) -> bool {
        self.permitted(id, context).is_ok()
    }

    fn require_feature(&self, feature: Features, context: &SelectionContext<'_>) -> Result<(), Unusable> {
        if !context.own_features.has(feature) {
            return Err(Unusable::UnsupportedHere);
        }
        if !self.info.features.has(feature) {
            return Err(Unusable::UnsupportedByPeer);
        }
        Ok(())
    }

    /// Adds paths that have become usable, and removes those that no longer are.
    pub(crate) fn refresh_paths(&mut self, context: &SelectionContext<'_>, now: Instant) {
        let mut usable = BTreeMap::new();
        for id in self.path_ids() {
            // Unusable paths are normal. `Overlay::report` shows their reasons to the operator.
            if let Ok(path) = self.usable(id, context) {
                usable.insert(id, path);
            }
        }

        self.paths.retain(|id, _| usable.contains_key(id));
        for (id, UsablePath { path, max_packet }) in usable {
            let last_mtu =
                self.selected.filter(|selected| selected.id == id).and_then(|selected| selected.mtu);
            let state = self.paths.entry(id).or_insert_with(|| {
                let pmtu = Pmtu::new(max_packet, last_mtu, now);
                Box::new(PathState { path, health: Health::new(now), pmtu })
            });
            state.path = path;
            state.pmtu.set_max_packet(max_packet, now);
        }
    }

    /// Returns whether the data plane has reported the path's transport as down.
    pub(super) fn is_transport_down(&self, id: PathId) -> bool {
        matches!(self.transports.get(&id.transport()), Some(TransportState::Down { .. }))
    }

    /// Returns the paths that are alive, best first.
    pub(super) fn alive_paths(&self) -> impl Iterator<Item = PathId> {
        self.paths.iter().filter(|(_, state)| state.health.is_alive()).map(|(&id, _)| id)
    }

    /// Returns the best encrypted direct method that is alive. Relayed packets use it.
    pub(crate) fn encrypted_method(&self) -> Option<Method> {
        self.paths.iter().find_map(|(&id, state)| match id {
            PathId::Direct(method) if method.is_encrypted() && state.health.is_alive() => Some(method),
            PathId::Direct(_) | PathId::Relay(_) => None,
        })
    }

    /// Returns the method by which the peer can relay for this node.
    pub(super) fn relay_method(&self) -> Option<Method> {
        if self.info.features.has(Features::RELAY) { self.encrypted_method() } else { None }
    }

    /// Returns the relay that the selected path leads through.
    pub(super) fn selected_relay(&self) -> Option<PeerName> {
        match self.selected?.path.via {
            Via::Relay(hop) => Some(hop),
            Via::Direct => None,
        }
    }

    /// Returns whether pods send packets on this path.
    pub(super) fn carries(&self, id: PathId, now: Instant) -> bool {
        self.traffic.has_own(now) && self.selected.is_some_and(|selected| selected.id == id)
    }

    /// Returns the loss meter of a path, and starts it if needed. `None` unless the path is selected, and
    /// carries packets of pods or relayed ones.
    pub(super) fn active_loss_meter(&mut self, id: PathId, now: Instant) -> Option<&mut LossMeter> {
        let relays_packets = self.traffic.is_relaying && id.is_encrypted() && id.is_direct();
        if self.selected?.id != id || !(self.traffic.has_own(now) || relays_packets) {
            return None;
        }
        self.loss.take_if(|loss| loss.id != id);
        let loss = self.loss.get_or_insert_with(|| Box::new(PathLoss { id, meter: LossMeter::new(now) }));
        Some(&mut loss.meter)
    }

    pub(super) fn usage(&self, id: PathId, now: Instant) -> Usage {
        if self.carries(id, now) { Usage::InUse } else { Usage::Idle }
    }
}
