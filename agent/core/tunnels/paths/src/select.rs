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
//! Each `handle_*` method stores what it has learnt about a peer, and then [updates](update) that peer. Peers
//! are independent, with one exception: a peer can relay to others only while an encrypted path to it is
//! alive.
//!
//! A path is *alive* while it replies to probes. A peer's *terms* are its message that says whether it allows
//! unencrypted packets with this node. The *survey* probes the idle peers of a large mesh for the first time,
//! one after the other.
//!
//! **Relays and loops.** The possible relays to a peer are the neighbours that are nearest to the peer in the
//! mesh. A relay is used only after a probe has come back through it, and it forwards only to a hop that is
//! alive. Relays drop a packet that returns to where it was, so a probe never comes back from a loop. If a
//! path becomes part of a loop later, its probes fail, and it is replaced within 3 s. Until then, the hop
//! limit bounds the packets in the loop.
//!
//! **Sessions on demand.** In a large mesh, a peer without a link with this node is *distant*. If it needs
//! encryption, it has the path `sleeve` from the start, without a session or probes. Its first packets wait
//! in the data plane, which reports them as traffic. The peer then [needs a session](Overlay::needs_session),
//! and is probed until the traffic has ended for some minutes. The same holds for a distant peer that is
//! [remote]: across a NAT, or without UDP.

mod budget;
mod early;
mod encryption;
mod forwarding;
mod health;
mod jitter;
mod known_peers;
mod loss;
mod needs;
mod peer;
mod pmtu;
mod probing;
mod rates;
mod relays;
mod remote;
mod report;
mod schedule;
mod selection;
mod survey;
mod timers;
mod traffic;
mod update;

pub use report::PathReport;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Instant;

use weave_proto::names::USUAL;
use weave_proto::peer::Features;
use weave_proto::{Names, PeerName};

use self::budget::Budget;
use self::early::EarlyPeers;
use self::peer::{PathId, PeerState, SurveyState, TransportState};
use self::relays::{RelayUse, Relays};
use self::survey::Survey;
use self::timers::Timers;
use self::traffic::TrafficSign;
use crate::{
    EncryptionPolicy, Method, Path, PathChange, Probe, ProbeReply, SavedPath, Transport, TransportEvent, Via,
};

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

/// Selects the paths to all peers.
#[derive(Debug)]
pub struct Overlay {
    names: &'static Names,
    own_features: Features,
    encryption: EncryptionPolicy,
    /// This node's own addresses on its links.
    link_sources: BTreeSet<IpAddr>,
    peers: BTreeMap<PeerName, Box<PeerState>>,
    early: EarlyPeers,
    relays: Relays,
    timers: Timers,
    survey: Survey,
    needed_links: BTreeSet<PeerName>,
    remote_peers: BTreeSet<PeerName>,
    /// The peers for which the result of [`Self::needs_session`] has changed.
    changed_sessions: BTreeSet<PeerName>,
    budget: Budget,
    /// What the caller has stored for each peer.
    saved: BTreeMap<PeerName, SavedPath>,
    next_nonce: u64,
    /// Path changes since the last one that was reported.
    suppressed_changes: u32,
    /// Whether [`Self::table`] may differ from the table that the caller has.
    is_table_stale: bool,
    outputs: VecDeque<Output>,
}

impl Overlay {
    /// Starts with the saved paths that this node still supports. `seed` is the first nonce.
    pub fn new(config: Config, seed: u64) -> Self {
        let mut saved = BTreeMap::new();
        let mut peers = BTreeMap::new();
        let mut relays = Relays::default();
        for mut stored in config.saved_paths {
            stored.path = stored.path.filter(|&path| is_supported(path, config.own_features));
            let state = PeerState::restored(stored);
            if let Some(relay) = state.selected_relay() {
                relays.add_user(RelayUse { relay, user: stored.peer });
            }
            peers.insert(stored.peer, Box::new(state));
            saved.insert(stored.peer, stored);
        }
        Self {
            names: &USUAL,
            own_features: config.own_features,
            encryption: config.encryption,
            link_sources: BTreeSet::new(),
            peers,
            early: EarlyPeers::default(),
            relays,
            timers: Timers::default(),
            survey: Survey::default(),
            needed_links: BTreeSet::new(),
            remote_peers: BTreeSet::new(),
            changed_sessions: BTreeSet::new(),
            budget: Budget::new(),
            saved,
            next_nonce: seed,
            suppressed_changes: 0,
            is_table_stale: true,
            outputs: VecDeque::new(),
        }
    }

    /// Returns the peers that need a link and a session: remote ones with recent traffic, and others whose
    /// best method fails.
    pub const fn needed_links(&self) -> &BTreeSet<PeerName> {
        &self.needed_links
    }

    /// Returns whether a distant peer needs a session because of its encrypted traffic.
    pub fn needs_session(&self, peer: PeerName) -> bool {
        self.peers.get(&peer).is_some_and(|state| state.session_until.is_some())
    }

    /// Returns the peers for which the result of [`Self::needs_session`] has changed since the last call.
    pub fn take_changed_sessions(&mut self) -> BTreeSet<PeerName> {
        std::mem::take(&mut self.changed_sessions)
    }

    /// Handles a change of a transport.
    pub fn handle_transport(&mut self, event: TransportEvent, now: Instant) {
        match event {
            TransportEvent::Up { peer, transport, max_packet } => {
                self.set_transport(peer, transport, TransportState::Up { max_packet }, now);
            }
            TransportEvent::Down { peer, transport, reason } => {
                self.set_transport(peer, transport, TransportState::Down { reason }, now);
            }
        }
    }

    fn set_transport(&mut self, name: PeerName, transport: Transport, state: TransportState, now: Instant) {
        let Some(peer) = self.peers.get_mut(&name) else {
            self.early.get_or_insert(name).transports.insert(transport, state);
            return;
        };
        if peer.transports.get(&transport) != Some(&state) {
            peer.transports.insert(transport, state);
            self.update_peer(name, now);
        }
    }

    /// Handles a reply to a probe. Replies with an unknown nonce are ignored.
    pub fn handle_reply(&mut self, reply: ProbeReply, now: Instant) {
        let Some(peer) = self.peers.get_mut(&reply.peer) else { return };
        let id = PathId::of(reply.path);
        let usage = peer.usage(id, now);
        let Some(path) = peer.paths.get_mut(&id) else { return };

        let mut meter = peer.loss.as_mut().filter(|loss| loss.id == id).map(|loss| &mut loss.meter);
        if let Some(meter) = &mut meter {
            meter.on_reply(reply.nonce, path.health.shortest_round_trip, now);
        }

        // Only replies to small probes and to those that test the path MTU show that the path is alive.
        let sent = match path.health.take_probe(reply.nonce) {
            Some(sent) => Some(sent),
            None => path.pmtu.on_reply(reply.nonce, reply.packet_len, usage, now),
        };
        let Some(sent) = sent else { return };

        if let Some(meter) = meter
            && path.health.unanswered_before(sent) > 1
        {
            meter.on_outage_ended(now);
        }
        path.health.on_reply(sent, now);
        if id == PathId::FASTDP {
            self.survey.on_reply(reply.peer);
        }
        self.update_peer(reply.peer, now);
    }

    /// Handles a probe or a key confirmation that a remote peer has sent directly by this method.
    pub fn handle_contact(&mut self, peer: PeerName, method: Method, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else { return };
        let Some(path) = state.paths.get_mut(&PathId::Direct(method)) else { return };
        path.health.on_contact(now);
        // A contact proves only the direction from the peer. That is not enough while packets need the path.
        if !state.traffic.has_any(now) {
            path.health.count_contact_as_reply(now);
        }
        self.update_peer(peer, now);
    }

    /// Handles the last message of a peer whose agent stops.
    ///
    /// A selected `fastdp` stays, because it works without the agent. Otherwise all paths count as down at
    /// once: no probe will get a reply, and `fastdp` becomes the last resort only if no path is alive.
    pub fn handle_agent_stopping(&mut self, peer: PeerName, now: Instant) {
        if let Some(state) = self.peers.get_mut(&peer)
            && state.selected.is_some_and(|selected| selected.id.is_encrypted())
        {
            for path in state.paths.values_mut() {
                path.health.set_down();
            }
            self.update_peer(peer, now);
        }
    }

    /// Handles a peer's report of the source address of its VXLAN packets to this node.
    pub fn handle_vxlan_source(&mut self, peer: PeerName, addr: IpAddr, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else {
            self.early.get_or_insert(peer).vxlan_source = Some(addr);
            return;
        };
        if state.vxlan_source != Some(addr) {
            state.vxlan_source = Some(addr);
            self.is_table_stale = true;
            self.update_peer(peer, now);
        }
    }

    /// Handles the list of peers to which pods have sent packets since the last call.
    pub fn handle_traffic(&mut self, peers: &[PeerName], now: Instant) {
        for &peer in peers {
            self.on_traffic(peer, TrafficSign::PodPackets, now);
        }
    }

    /// Handles an urgent probe: the peer may be losing packets to this node. Replies need a path in the other
    /// direction, so this node probes its paths more often, too.
    pub fn handle_urgent_probe(&mut self, peer: PeerName, now: Instant) {
        self.on_traffic(peer, TrafficSign::UrgentProbe, now);
    }

    fn on_traffic(&mut self, peer: PeerName, sign: TrafficSign, now: Instant) {
        let Some(state) = self.peers.get_mut(&peer) else { return };
        let has_begun = state.traffic.on_own(sign, now);
        // A peer without a session gets no probes, so no timer would notice that its packets still wait.
        let awaits_session = state.queues_without_session && !state.paths.contains_key(&PathId::SLEEVE);
        if has_begun || awaits_session {
            self.update_peer(peer, now);
            // A relay is probed more often while it carries traffic.
            if let Some(relay) = self.peers.get(&peer).and_then(|state| state.selected_relay()) {
                self.update_peer(relay, now);
            }
        }
    }

    /// Handles the list of peers to which this node has forwarded packets of other peers since the last call.
    pub fn handle_relay_traffic(&mut self, peers: &[PeerName], now: Instant) {
        for &peer in peers {
            let Some(state) = self.peers.get_mut(&peer) else { continue };
            let has_begun = state.traffic.on_relayed(now);
            if has_begun {
                self.update_peer(peer, now);
            }
        }
    }

    /// Sends the probes that are due. The peer that has waited longest comes first.
    pub fn handle_timeout(&mut self, now: Instant) {
        for peer in self.timers.due(now) {
            self.update_peer(peer, now);
        }
        if let Some(peer) = self.survey.take_turn(now)
            && let Some(state) = self.peers.get_mut(&peer)
        {
            state.survey = SurveyState::HasTurn;
            self.update_peer(peer, now);
        }
    }

    /// Returns when to call [`Self::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        match (self.timers.next_wake(), self.survey.due()) {
            (Some(probe), Some(turn)) => Some(probe.min(turn)),
            (probe, turn) => probe.or(turn),
        }
    }

    /// Returns the next output.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns whether [`Self::table`] may have changed since the last call.
    pub const fn take_changed(&mut self) -> bool {
        std::mem::replace(&mut self.is_table_stale, false)
    }
}

fn is_supported(path: Path, own: Features) -> bool {
    own.has(path.method.feature()) && (path.via == Via::Direct || own.has(Features::RELAY))
}

#[cfg(test)]
mod tests;
