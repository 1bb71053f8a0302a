//! Holds the configured peers and open sessions, and builds the tables of the packet threads from them.
//!
//! The state is behind a lock. The driver changes it, and so does a packet thread that sees a new epoch or a
//! peer's new address. After a change, `take_table` builds the immutable `Table` that the threads read
//! without the lock.
//!
//! An *epoch* is one generation of a session's keys. A session's *index* is this node's number for it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use tokio::sync::watch;
use weave_exit_routes::forwarding::Forwarding;
use weave_proto::{Cidr, PeerName};
use weave_sessions::address::RemoteAddress;
use weave_sessions::ports::{Port, PortChoice};
use weave_sessions::sessions::{SessionCounts, SessionSettings};
use weave_sleeve::encapsulate::Encapsulator;
use weave_sleeve::prefix_table::PrefixTable;
use weave_sleeve::relay::{MAX_HOPS, RelayHeader};

pub(super) use self::probes::ProbeRequest;
use super::counters::PeerCounters;
use super::endpoint::{Egress, Endpoint, NextHop, SendVia};
use super::session_state::{InitialPorts, SessionState};
use super::socket::Destination;
use super::table::{PeerSlot, ReceiveSession, RelayRoute, SendRoute, Table};

mod probes;

/// How to reach a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerConfig {
    /// The peer's name.
    pub peer: PeerName,
    /// The addresses of the peer's pods. Packets to them are sent to the peer, and packets from it must have
    /// such a source address.
    pub ranges: Arc<[Cidr]>,
    /// How packets are sent to the peer. `None` without a usable session and transport. Records from the peer
    /// are received in any case.
    pub send_with: Option<SendVia>,
    /// Whether packets wait while `send_with` is `None`, and cause [`Event::Demand`](super::Event::Demand).
    pub is_on_demand: bool,
    /// The next hop of relay frames to the peer. `None` if there is no route.
    pub hop: Option<NextHop>,
    /// Maximum length of a datagram that `send_with` can carry, in bytes. It includes the relay header, if
    /// there is one.
    pub datagram_len: usize,
}

pub(super) struct EngineState {
    name: PeerName,
    /// The number of the links' port, if records share it.
    pub(super) link_port: Option<u16>,
    pub(super) forwarding: Option<watch::Receiver<Forwarding>>,
    peers: BTreeMap<PeerName, PeerConfig>,
    sessions: BTreeMap<u32, SessionState>,
    pub(super) counters: PeerCounters,
    /// Encrypts probes, and packets that have waited.
    pub(super) encapsulator: Encapsulator,
    /// Whether the packet threads need a new table.
    changed: bool,
}

/// An endpoint, and the relay header for records through a relay.
struct ResolvedEgress {
    endpoint: Endpoint,
    relay_header: Option<RelayHeader>,
}

impl EngineState {
    pub(super) fn new(name: PeerName) -> Self {
        Self {
            name,
            link_port: None,
            forwarding: None,
            peers: BTreeMap::new(),
            sessions: BTreeMap::new(),
            counters: PeerCounters::default(),
            encapsulator: Encapsulator::new(),
            changed: false,
        }
    }

    pub(super) fn set_peers(&mut self, peers: Vec<PeerConfig>) {
        self.peers = peers.into_iter().map(|peer| (peer.peer, peer)).collect();
        self.changed = true;
    }

    pub(super) fn open_session(&mut self, settings: SessionSettings, exported: &[u8], now: Instant) {
        let SessionSettings { index, peer, remote, predecessor, .. } = settings;
        let ports = self.initial_ports(peer, remote);
        let count = self.counters.get_or_insert(peer);
        let mut session = SessionState::new(settings, ports, exported, count, now);
        if let Some(predecessor) = predecessor.and_then(|index| self.session_with(index, peer)) {
            session.remote = predecessor.remote;
            session.port_choice = predecessor.port_choice;
        }
        self.sessions.insert(index, session);
        self.changed = true;
    }

    /// Returns the ports of the busiest earlier session with the peer's machine. Without one, the peer
    /// probably has the same port for links as this node.
    fn initial_ports(&self, peer: PeerName, remote: RemoteAddress) -> InitialPorts {
        let Some(address) = remote.udp() else {
            return InitialPorts { link_address: remote, selected: Port::Sleeve };
        };
        let earlier = self
            .sessions
            .values()
            .filter(|session| session.peer == peer && session.has_link_port_at(address.ip()));
        match earlier.max_by_key(|session| session.status.received.load(Ordering::Relaxed)) {
            Some(busiest) => InitialPorts {
                link_address: busiest.remote[Port::Link],
                selected: busiest.port_choice.selected(),
            },
            None => InitialPorts { link_address: remote.with_port(self.link_port), selected: Port::Sleeve },
        }
    }

    /// Sets the port of the peer's links, unless the peer cannot be reached there by UDP.
    pub(super) fn set_remote_link_port(&mut self, index: u32, port: u16) {
        if let Some(session) = self.sessions.get_mut(&index)
            && session.remote[Port::Link].udp().is_some()
        {
            session.remote[Port::Link] = session.remote[Port::Link].with_port(Some(port));
            self.changed = true;
        }
    }

    pub(super) fn update_port_choice<T>(
        &mut self,
        index: u32,
        update: impl FnOnce(&mut PortChoice) -> T,
    ) -> Option<T> {
        let session = self.sessions.get_mut(&index)?;
        let before = session.port_choice.selected();
        let result = update(&mut session.port_choice);
        let Destination { port, address } = session.destination();
        if port != before {
            tracing::debug!(peer = %session.peer, %address, "sleeve has changed its port");
            self.changed = true;
        }
        Some(result)
    }

    pub(super) fn close_session(&mut self, index: u32) {
        self.changed |= self.sessions.remove(&index).is_some();
    }

    pub(super) fn on_tick(&mut self, now: Instant) {
        self.counters.forget_unused();
        for session in self.sessions.values_mut() {
            self.changed |= session.on_tick(now);
        }
    }

    /// Notes that a record of this epoch was decrypted. Sent records confirm the newest such epoch to the
    /// peer.
    pub(super) fn handle_opened(&mut self, index: u32, epoch: u8, now: Instant) {
        if let Some(session) = self.sessions.get_mut(&index) {
            session.protocol.handle_opened(epoch, now);
            session.status.opened_epoch.store(session.protocol.opened_epoch(), Ordering::Relaxed);
            self.changed |= session.apply_outputs();
        }
    }

    /// Notes that the peer has received a record of this epoch from this node.
    pub(super) fn handle_confirmed(&mut self, index: u32, epoch: u8) {
        if let Some(session) = self.sessions.get_mut(&index) {
            session.protocol.handle_confirmed(epoch);
            session.status.confirmed_epoch.store(epoch, Ordering::Relaxed);
            session.status.ever_confirmed.store(true, Ordering::Relaxed);
        }
    }

    /// Stores the peer's new address. Returns true if it has changed.
    ///
    /// The peer's other sessions at the old address move, too. After two peers have dialled each other at
    /// once, each may send in another session, and the one that this node sends in would never learn the
    /// address.
    pub(super) fn handle_source(&mut self, index: u32, port: Port, from: SocketAddr) -> bool {
        let Some(session) = self.sessions.get(&index) else { return false };
        let peer = session.peer;
        let old_address = session.remote[port];
        let new_address = RemoteAddress::from(from);
        if old_address == new_address {
            return false;
        }

        for session in self.sessions.values_mut() {
            if session.peer == peer && session.remote[port] == old_address {
                session.remote[port] = new_address;
            }
        }
        self.changed = true;
        true
    }

    pub(super) fn session_counts(&self, index: u32) -> Option<SessionCounts> {
        self.sessions.get(&index).map(SessionState::counts)
    }

    /// Returns a new table if anything has changed since the last call.
    pub(super) fn take_table(&mut self) -> Option<Table> {
        if !self.changed {
            return None;
        }
        self.changed = false;
        Some(self.build_table())
    }

    fn build_table(&mut self) -> Table {
        let names = self.peers.keys().copied().collect();
        let mut table = Table { names, forwarding: self.forwarding.clone(), ..Table::default() };
        let mut prefixes = Vec::new();
        let mut slots = BTreeMap::new();
        for (slot, (&name, peer)) in (0_u32..).zip(&self.peers) {
            let route = self.send_route(peer);
            let on_demand = if peer.is_on_demand { Some(name) } else { None };
            let count = self.counters.get_or_insert(name);
            table.peers.push(PeerSlot { route, on_demand, count });

            if let Some(route) = self.relay_route(peer) {
                table.relay_routes.push((name, route));
            }
            prefixes.extend(peer.ranges.iter().map(|&range| (range, slot)));
            slots.insert(name, slot);
        }
        table.ranges = PrefixTable::new(prefixes);

        for (&index, session) in &self.sessions {
            table.sessions.push(ReceiveSession {
                index,
                peer: session.peer,
                slot: slots.get(&session.peer).copied(),
                remote: session.remote,
                epochs: session.receive_keys.clone(),
                status: Arc::clone(&session.status),
            });
        }
        table
    }

    /// Returns `None` if packets cannot be sent to the peer: its session, its keys or its transport is
    /// missing.
    fn send_route(&self, peer: &PeerConfig) -> Option<Arc<SendRoute>> {
        let SendVia { session, egress } = peer.send_with.as_ref()?;
        let session = self.session_with(*session, peer.peer)?;
        let send_keys = Arc::clone(session.send_keys.as_ref()?);
        let ResolvedEgress { endpoint, relay_header } = self.resolve_egress(session, egress)?;
        let queues = (0..=u8::MAX).take(send_keys.keys.len());
        let relay_headers = match relay_header {
            Some(relay) => queues.map(|queue| RelayHeader { queue, ..relay }.to_bytes()).collect(),
            None => Vec::new(),
        };
        let status = Arc::clone(&session.status);
        let datagram_len = peer.datagram_len;
        Some(Arc::new(SendRoute { endpoint, datagram_len, relay_headers, send_keys, status }))
    }

    fn session_with(&self, index: u32, peer: PeerName) -> Option<&SessionState> {
        self.sessions.get(&index).filter(|session| session.peer == peer)
    }

    fn resolve_egress(&self, session: &SessionState, egress: &Egress) -> Option<ResolvedEgress> {
        let endpoint = match egress {
            Egress::Udp => Endpoint::Udp(session.destination()),
            &Egress::UdpPort(port) => {
                Endpoint::Udp(Destination { port, address: session.remote[port].udp()? })
            }
            Egress::Quic(quic) => Endpoint::Quic(quic.clone()),
            Egress::Relay(next) => {
                let RelayRoute { endpoint, receiver, .. } = self.direct_hop(*next)?;
                let to = session.peer;
                let from = self.name;
                // Probes use the first queue. `send_route` makes a header for each of the others.
                let relay_header = RelayHeader { hops_left: MAX_HOPS, queue: 0, receiver, to, from };
                return Some(ResolvedEgress { endpoint, relay_header: Some(relay_header) });
            }
        };
        Some(ResolvedEgress { endpoint, relay_header: None })
    }

    /// Returns the route of relay frames to `peer`, directly or through one other relay.
    fn relay_route(&self, peer: &PeerConfig) -> Option<RelayRoute> {
        match peer.hop.as_ref()? {
            NextHop::Relay(next) => self.direct_hop(*next),
            NextHop::Udp { .. } | NextHop::Quic { .. } => self.direct_hop(peer.peer),
        }
    }

    /// Returns the route of relay frames to `next`, if it can be reached directly.
    fn direct_hop(&self, next: PeerName) -> Option<RelayRoute> {
        let peer = self.peers.get(&next)?;
        let (session, endpoint) = match peer.hop.as_ref()? {
            NextHop::Udp { session } => {
                let session = self.session_with(*session, next)?;
                (session, Endpoint::Udp(session.destination()))
            }
            NextHop::Quic { session, quic } => {
                (self.session_with(*session, next)?, Endpoint::Quic(quic.clone()))
            }
            NextHop::Relay(_) => return None,
        };
        let status = Arc::clone(&session.status);
        Some(RelayRoute { next, receiver: session.remote_index, endpoint, status })
    }
}
