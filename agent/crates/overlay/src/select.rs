//! Selects a path for each peer, from events of the mesh and the data plane.
//!
//! ```text
//!   peers of the mesh ───────┐                                  ┌──> Probe    (the data plane sends it, the peer replies)
//!   transports up, down ─────┼──> [peer](mod@peer): its paths ──┼──> Persist  (the last path, for a restart)
//!   replies to probes ───────┤    health, pmtu, selection       ├──> Notify   (a log line)
//!   encryption terms,        │    [budget] for all probes       └──> table()  (routes, neighbours, firewall)
//!   traffic, time ───────────┘    [schedule]: all times
//! ```
//!
//! Each peer is decided on separately, with one exception: a peer can relay only while an encrypted path to it is alive.
//! So a change of one peer may concern others.
//!
//! **Relays and loops.** The candidates are the neighbours that are nearest to the peer in the mesh. A relay is used only
//! after a probe has come back through it, and it forwards only on a path that is alive. Relays drop a packet that
//! returns to where it was, so a probe never comes back from a loop. If a path becomes part of a loop later, its probes
//! fail, and it is replaced within 3 s. Until then, the hop limit bounds the packets in the loop.
//!
//! **Sessions on demand.** A distant peer that needs encryption has the path `sleeve` from the start, without a session or
//! probes. Its first packets wait in the data plane, which reports them as traffic. The peer then [needs a
//! session](Overlay::needs_session), and is probed like a neighbour, until the traffic has ended for some minutes.

mod budget;
mod forwarding;
mod health;
mod peer;
mod pmtu;
mod probing;
mod report;
mod schedule;
mod selection;
mod survey;
mod traffic;

pub use report::{PathReport, RejectedPath};

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::{EncryptionTerms, Features};

use self::budget::Budget;
use self::peer::{PathId, PeerState, TransportState};
use self::probing::Timers;
use self::survey::Survey;
use self::traffic::TrafficSign;
use crate::{
    EncryptionPolicy, Method, Path, PathChange, PeerInfo, Probe, ProbeReply, SavedPath, Transport,
    TransportEvent, Via,
};

/// Above this number of unknown peers, those without a usable transport are forgotten.
const MAX_EARLY_PEERS: usize = 256;

/// The configuration at the start.
#[derive(Debug, Clone)]
pub struct Config {
    /// What this node's data plane supports.
    pub own_features: Features,
    /// What this node requires of packets.
    pub encryption: EncryptionPolicy,
    /// The paths that were selected before the restart.
    pub saved_paths: Vec<SavedPath>,
}

/// What the caller must do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Send this probe, and pass on the reply.
    Probe(Probe),
    /// Store this, before the table is published. It replaces what was stored for the same peer.
    Persist(SavedPath),
    /// Log this change.
    Notify(PathChange),
}

/// What was reported about a peer that the mesh does not know yet. A link and its session exist before the first gossip
/// about the peer, and their events are not repeated.
#[derive(Debug, Default)]
struct EarlyState {
    allows_plaintext: Option<bool>,
    vxlan_source: Option<IpAddr>,
    transports: BTreeMap<Transport, TransportState>,
}

/// Selects the paths to all peers.
#[derive(Debug)]
pub struct Overlay {
    own_features: Features,
    encryption: EncryptionPolicy,
    peers: BTreeMap<PeerName, Box<PeerState>>,
    early: BTreeMap<PeerName, EarlyState>,
    /// The best encrypted direct method to each peer that can relay.
    relays: BTreeMap<PeerName, Method>,
    timers: Timers,
    survey: Survey,
    needed_links: BTreeSet<PeerName>,
    /// The peers for which the result of [`Self::needs_session`] has changed.
    changed_sessions: BTreeSet<PeerName>,
    budget: Budget,
    saved: BTreeMap<PeerName, SavedPath>,
    /// The number of owners of addresses that each peer may have to relay to.
    needed_relays: BTreeMap<PeerName, usize>,
    /// The peers that are reached through each relay at present.
    peers_by_relay: BTreeMap<PeerName, BTreeSet<PeerName>>,
    next_nonce: u64,
    /// Path changes since the last one that was reported.
    suppressed_changes: u32,
    changed: bool,
    outputs: VecDeque<Output>,
}

impl Overlay {
    /// Starts with the saved paths that this node still supports. `seed` is the first nonce.
    #[must_use]
    pub fn new(config: Config, seed: u64) -> Self {
        let saved: BTreeMap<PeerName, SavedPath> = config
            .saved_paths
            .into_iter()
            .map(|saved| (saved.peer, without_unsupported(saved, config.own_features)))
            .collect();
        let peers = saved.iter().map(|(&peer, &saved)| (peer, PeerState::restored(saved).into())).collect();
        let mut peers_by_relay: BTreeMap<PeerName, BTreeSet<PeerName>> = BTreeMap::new();
        for saved in saved.values() {
            if let Some(Via::Relay(hop)) = saved.path.map(|path| path.via) {
                peers_by_relay.entry(hop).or_default().insert(saved.peer);
            }
        }
        Self {
            own_features: config.own_features,
            encryption: config.encryption,
            peers,
            early: BTreeMap::new(),
            relays: BTreeMap::new(),
            timers: Timers::default(),
            survey: Survey::default(),
            needed_links: BTreeSet::new(),
            changed_sessions: BTreeSet::new(),
            budget: Budget::new(),
            saved,
            needed_relays: BTreeMap::new(),
            peers_by_relay,
            next_nonce: seed,
            suppressed_changes: 0,
            changed: true,
            outputs: VecDeque::new(),
        }
    }

    /// Handles the complete list of peers that the mesh knows. Other peers are forgotten.
    pub fn handle_peers(&mut self, peers: BTreeMap<PeerName, PeerInfo>, now: Instant) {
        let mut changes: BTreeMap<_, _> = self.peers.keys().map(|&peer| (peer, None)).collect();
        changes.extend(peers.into_iter().map(|(peer, info)| (peer, Some(info))));
        self.handle_changed_peers(changes, now);
    }

    /// Handles the peers that may have changed. Those without information are forgotten.
    pub fn handle_changed_peers(&mut self, peers: BTreeMap<PeerName, Option<PeerInfo>>, now: Instant) {
        let (mut changed, mut relays) = (Vec::new(), BTreeSet::new());
        for (name, info) in peers {
            let old = self.peers.get(&name).map(|peer| &peer.info);
            if old == info.as_ref() {
                continue;
            }
            for &relay in old.into_iter().flat_map(PeerInfo::needed_relays) {
                self.needed_relays.entry(relay).and_modify(|count| *count -= 1);
            }
            let Some(info) = info else {
                self.remove_peer(name);
                continue;
            };
            for &relay in info.needed_relays() {
                *self.needed_relays.entry(relay).or_default() += 1;
            }
            relays.extend(info.relays.iter().copied());
            self.changed |= self.peers.entry(name).or_default().set_info(info);
            changed.push(name);
        }
        self.needed_relays.retain(|_, count| *count > 0);
        for name in changed {
            if let Some((early, peer)) = self.early.remove(&name).zip(self.peers.get_mut(&name)) {
                peer.allows_plaintext = early.allows_plaintext.or(peer.allows_plaintext);
                peer.vxlan_source = early.vxlan_source.or(peer.vxlan_source);
                peer.transports.extend(early.transports);
                self.changed = true;
            }
            self.update_peer(name, now);
        }
        // A peer that owns nothing may now be needed as a relay.
        relays.retain(|name| self.peers.get(name).is_some_and(|peer| peer.info.ranges.is_empty()));
        relays.into_iter().for_each(|name| self.update_peer(name, now));
    }

    /// Returns the peers whose best method does not carry their packets, or soon may not. They need a link and a session.
    #[must_use]
    pub const fn needed_links(&self) -> &BTreeSet<PeerName> {
        &self.needed_links
    }

    /// Returns whether a distant peer needs a session because of its encrypted traffic.
    #[must_use]
    pub fn needs_session(&self, peer: PeerName) -> bool {
        self.peers.get(&peer).is_some_and(|state| state.session_until.is_some())
    }

    /// Returns the peers for which the result of [`Self::needs_session`] has changed since the last call.
    pub fn take_changed_sessions(&mut self) -> BTreeSet<PeerName> {
        std::mem::take(&mut self.changed_sessions)
    }

    fn remove_peer(&mut self, name: PeerName) {
        let state = self.peers.remove(&name).unwrap_or_default();
        self.budget.remove_paths(state.probed_paths);
        if state.transports.values().any(|state| matches!(state, TransportState::Up { .. })) {
            self.early.insert(name, EarlyState { transports: state.transports, ..EarlyState::default() });
        }
        for peers in self.peers_by_relay.values_mut() {
            peers.remove(&name);
        }
        self.timers.set(name, None);
        if let Some(since) = state.awaits_turn_since {
            self.survey.remove(name, since);
        }
        self.needed_links.remove(&name);
        self.relays.remove(&name);
        self.changed = true;
    }

    /// Handles a change of a transport.
    pub fn handle_transport(&mut self, event: TransportEvent, now: Instant) {
        let (name, transport, state) = match event {
            TransportEvent::Up { peer, transport, max_packet } => {
                (peer, transport, TransportState::Up { max_packet })
            }
            TransportEvent::Down { peer, transport, reason } => {
                (peer, transport, TransportState::Down { reason })
            }
        };
        let Some(peer) = self.peers.get_mut(&name) else {
            self.early_state(name).transports.insert(transport, state);
            return;
        };
        if peer.transports.get(&transport) != Some(&state) {
            peer.transports.insert(transport, state);
            self.update_peer(name, now);
        }
    }

    /// Returns the state of a peer that the mesh does not know.
    fn early_state(&mut self, name: PeerName) -> &mut EarlyState {
        if self.early.len() > MAX_EARLY_PEERS {
            let is_up = |state: &TransportState| matches!(state, TransportState::Up { .. });
            self.early.retain(|_, early| early.transports.values().any(is_up));
        }
        self.early.entry(name).or_default()
    }

    /// Handles a reply to a probe. Replies with an unknown nonce are ignored.
    pub fn handle_reply(&mut self, reply: ProbeReply, now: Instant) {
        let Some(peer) = self.peers.get_mut(&reply.peer) else { return };
        let id = PathId::of(reply.path);
        let in_use = peer.carries(id, now);
        let Some(path) = peer.paths.get_mut(&id) else { return };
        let sent = path
            .health
            .take_probe(reply.nonce)
            .or_else(|| path.pmtu.on_reply(reply.nonce, reply.packet_len, in_use, now));
        if let Some(sent) = sent {
            path.health.on_reply(sent, now);
            if id == PathId::FASTDP {
                self.survey.on_reply(reply.peer);
            }
            self.update_peer(reply.peer, now);
        }
    }

    /// Handles the last message of a peer whose agent stops. Only `fastdp` works without the agent.
    pub fn handle_agent_stopping(&mut self, peer: PeerName, now: Instant) {
        if let Some(state) = self.peers.get_mut(&peer)
            && state.selected.is_some_and(|selected| selected.id.is_encrypted())
        {
            state.paths.values_mut().for_each(|path| path.health.set_down());
            self.update_peer(peer, now);
        }
    }

    /// Handles a peer's message about unencrypted packets between it and this node.
    pub fn handle_terms(&mut self, peer: PeerName, terms: EncryptionTerms, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else {
            self.early_state(peer).allows_plaintext = Some(terms.allows_plaintext);
            return;
        };
        if state.allows_plaintext.replace(terms.allows_plaintext) != Some(terms.allows_plaintext) {
            self.changed = true;
            self.update_peer(peer, now);
        }
    }

    /// Handles a peer's report of the source address of its VXLAN packets to this node.
    pub fn handle_vxlan_source(&mut self, peer: PeerName, addr: IpAddr, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else {
            self.early_state(peer).vxlan_source = Some(addr);
            return;
        };
        if state.vxlan_source.replace(addr) != Some(addr) {
            self.changed = true;
            self.update_peer(peer, now);
        }
    }

    /// Handles the list of peers to which pods have sent packets since the last call.
    pub fn handle_traffic(&mut self, peers: &[PeerName], now: Instant) {
        peers.iter().for_each(|&peer| self.on_traffic(peer, TrafficSign::PodPackets, now));
    }

    /// Handles an urgent probe: the peer may be losing packets to this node. Replies need a path in the other direction,
    /// so this node probes its paths more often, too.
    pub fn handle_urgent_probe(&mut self, peer: PeerName, now: Instant) {
        self.on_traffic(peer, TrafficSign::UrgentProbe, now);
    }

    fn on_traffic(&mut self, peer: PeerName, sign: TrafficSign, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else { return };
        // Without a session, no probe updates the peer.
        if state.on_traffic(sign, now) || (state.is_on_demand && !state.paths.contains_key(&PathId::SLEEVE)) {
            self.update_peer(peer, now);
            if let Some(hop) = self.relay_of(peer) {
                self.update_peer(hop, now);
            }
        }
    }

    /// Handles the list of peers to which this node has forwarded packets of other peers since the last call.
    pub fn handle_relay_traffic(&mut self, peers: &[PeerName], now: Instant) {
        for &peer in peers {
            if self.peers.get_mut(&peer).is_some_and(|state| state.on_relayed(now)) {
                self.update_peer(peer, now);
            }
        }
    }

    /// Sends the probes that are due. The peer that has waited longest comes first.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.timers.due(now).into_iter().for_each(|(_, peer)| self.update_peer(peer, now));
        self.survey.take_turn(now).into_iter().for_each(|peer| self.update_peer(peer, now));
    }

    /// Returns when to call [`Self::handle_timeout`].
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers.next().into_iter().chain(self.survey.due()).min()
    }

    /// Returns the next output.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns whether [`Self::table`] may have changed since the last call.
    pub const fn take_changed(&mut self) -> bool {
        std::mem::replace(&mut self.changed, false)
    }

    /// Returns what to send to a peer about unencrypted packets. `None` if this node requires no encryption.
    #[must_use]
    pub fn terms(&self, peer: PeerName) -> Option<EncryptionTerms> {
        let underlay = self.peers.get(&peer).and_then(|state| state.info.underlay);
        self.encryption.required.then(|| EncryptionTerms {
            allows_plaintext: underlay.is_some_and(|addr| self.encryption.trusts(addr)),
        })
    }

    /// Returns whether this node or the peer requires that packets between them are encrypted.
    fn requires_encryption(&self, state: &PeerState) -> bool {
        let is_trusted = state.info.underlay.is_some_and(|addr| self.encryption.trusts(addr));
        let peer_requires = match state.allows_plaintext {
            // Such a peer trusts no subnet. Its terms may be from an earlier configuration, because only links carry them.
            Some(_) if state.info.features.has(Features::ENCRYPT.with(Features::SPARSE)) => true,
            Some(allows_plaintext) => !allows_plaintext,
            None => state.info.features.has(Features::ENCRYPT),
        };
        (self.encryption.required && !is_trusted) || peer_requires
    }

    /// Probes a peer and selects its path. Does the same for peers that this concerns.
    fn update_peer(&mut self, name: PeerName, now: Instant) {
        let mut queue = BTreeSet::from([name]);
        while let Some(name) = queue.pop_first() {
            let old_relay = self.relay_of(name);
            let relaying_changed = self.update_one(name, now);
            let new_relay = self.relay_of(name);
            if old_relay != new_relay {
                self.update_relay_index(name, old_relay, new_relay);
                queue.extend([old_relay, new_relay].into_iter().flatten());
            }
            if relaying_changed {
                let dependents = self.peers.iter().filter(|(_, state)| state.info.relays.contains(&name));
                queue.extend(dependents.map(|(&peer, _)| peer));
            }
        }
    }

    /// Returns the relay through which a peer is reached.
    fn relay_of(&self, name: PeerName) -> Option<PeerName> {
        match self.peers.get(&name)?.selected?.path.via {
            Via::Relay(hop) => Some(hop),
            Via::Direct => None,
        }
    }

    fn update_relay_index(&mut self, name: PeerName, old: Option<PeerName>, new: Option<PeerName>) {
        if let Some(hop) = old {
            self.peers_by_relay.entry(hop).or_default().remove(&name);
        }
        if let Some(hop) = new {
            self.peers_by_relay.entry(hop).or_default().insert(name);
        }
        self.peers_by_relay.retain(|_, peers| !peers.is_empty());
    }

    /// Probes a peer and selects its path. Returns whether the method by which it can relay has changed.
    fn update_one(&mut self, name: PeerName, now: Instant) -> bool {
        let Some(mut state) = self.peers.remove(&name) else { return false };
        let has_traffic = |peer: &PeerName| self.peers.get(peer).is_some_and(|state| state.has_traffic(now));
        let is_relay = self.peers_by_relay.get(&name).is_some_and(|peers| peers.iter().any(has_traffic));
        state.traffic.is_relaying = is_relay || state.is_relayed_to(now);
        let context = self.context(&state);
        let relay_path = forwarding::relay_path(&state);
        state.refresh_paths(&context, now);
        let before = state.selected.map(|selected| selected.path);
        let mut changed = state.select_path(&context, now);
        let needed_session = state.session_until.is_some();
        changed |= state.update_demand(&context, now);
        let needs_link = state.needs_link(context.encryption_required, now);
        let path_change = before.and_then(|from| report::path_change(name, from, &state, &context, now));
        changed |= state.update_quic_request(self.may_receive_packets(name, &state), &context, now);
        self.changed |= changed || relay_path != forwarding::relay_path(&state);
        self.probe(name, &mut state, now);
        if needed_session != state.session_until.is_some() {
            self.changed_sessions.insert(name);
        }
        if needs_link {
            self.needed_links.insert(name);
        } else {
            self.needed_links.remove(&name);
        }
        path_change.into_iter().for_each(|change| self.notify(change, now));
        self.save(name, &state);
        let method = state.encrypted_method().filter(|_| state.info.features.has(Features::RELAY));
        self.peers.insert(name, state);
        let old_method = match method {
            Some(method) => self.relays.insert(name, method),
            None => self.relays.remove(&name),
        };
        self.changed |= old_method != method;
        old_method != method
    }

    fn notify(&mut self, change: PathChange, now: Instant) {
        if self.budget.take_log_line(now) {
            let suppressed = std::mem::take(&mut self.suppressed_changes);
            self.outputs.push_back(Output::Notify(PathChange { suppressed, ..change }));
        } else {
            self.suppressed_changes = self.suppressed_changes.saturating_add(1);
        }
    }

    /// Returns whether packets may be sent to a peer by QUIC, which needs a link: for its own pods, or for another peer that it
    /// relays to.
    fn may_receive_packets(&self, name: PeerName, state: &PeerState) -> bool {
        !state.info.is_distant && (!state.info.ranges.is_empty() || self.needed_relays.contains_key(&name))
    }

    fn save(&mut self, name: PeerName, state: &PeerState) {
        let saved = SavedPath {
            peer: name,
            path: state.selected.map(|selected| selected.path),
            mtu: state.selected.and_then(|selected| selected.mtu),
            allows_plaintext: state.allows_plaintext == Some(true),
            vxlan_source: state.vxlan_source.filter(|&source| Some(source) != state.info.underlay),
        };
        let empty =
            SavedPath { peer: name, path: None, mtu: None, allows_plaintext: false, vxlan_source: None };
        if self.saved.insert(name, saved).unwrap_or(empty) != saved {
            self.outputs.push_back(Output::Persist(saved));
        }
    }
}

/// Removes the saved path if this node no longer supports it.
fn without_unsupported(saved: SavedPath, own: Features) -> SavedPath {
    let is_supported = |path: &Path| {
        let feature = match path.method {
            Method::FastDp => Features::FASTDP,
            Method::Sleeve => Features::SLEEVE,
            Method::Quic => Features::QUIC,
        };
        own.has(feature) && (path.via == Via::Direct || own.has(Features::RELAY))
    };
    SavedPath { path: saved.path.filter(is_supported), ..saved }
}

#[cfg(test)]
mod tests;
