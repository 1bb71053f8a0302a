//! The simulated data planes: probes, and relays that forward by their own tables.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_paths::{Method, Path, Probe, ProbeReply, Transport, TransportEvent, Via};
use weave_proto::PeerName;
use weave_proto::peer::{HandshakeStep, MeshHandshake, RoutedBody};

use super::{Event, Fault, NodeIndex, Step, World};

/// Maximum number of relays on a path.
const MAX_HOPS: usize = 8;

/// The largest packet of a pod in bytes.
const MAX_PACKET: u32 = 1400;

/// The length of a small probe or a reply, and of the headers around any probe, in bytes. No method takes more.
const SMALL_PROBE: u32 = 64;
const PROBE_HEADERS: u32 = 100;

/// Returns the bytes of a probe or a reply on the wire.
pub(crate) fn probe_bytes(packet_len: u32) -> u64 {
    u64::from(packet_len.max(SMALL_PROBE) + PROBE_HEADERS)
}

impl World {
    /// Reports each node's transports as a data plane does: VXLAN to every peer, sleeve and relays to those with keys, and QUIC to
    /// neighbours.
    pub fn report_transports(&mut self) {
        for at in self.nodes() {
            // Keys through the mesh need a handshake, which only a peer answers that expects one.
            let (with_keys, asked): (Vec<_>, Vec<_>) = (self.unlinked(at).into_iter())
                .partition(|&to| self.unlinked(to).contains(&at) || self.has_session_on_demand(at, to));
            let request = RoutedBody::Handshake(MeshHandshake { attempt: 0, step: HandshakeStep::Request });
            asked.into_iter().for_each(|to| self.send_message(at, to, request.clone()));
            let with_keys: Vec<_> = with_keys.into_iter().map(|to| self.name_of(to)).collect();
            let Some(agent) = &mut self.machines[at].agent else { continue };
            let linked: Vec<_> = agent.control_plane.topology().links().map(|(peer, _)| peer).collect();
            // In a large mesh, comparing all transports would take most of the time.
            let peers = (linked.clone(), with_keys.clone());
            if agent.reported.replace(peers.clone()) == Some(peers) {
                continue;
            }
            let vteps = agent.snapshot.iter().flat_map(|snapshot| &snapshot.table.vteps);
            let mut up: BTreeSet<_> =
                vteps.map(|vtep| (vtep.peer, Transport::Direct(Method::FastDp))).collect();
            up.extend(linked.iter().map(|&peer| (peer, Transport::Direct(Method::Quic))));
            for &peer in linked.iter().chain(&with_keys) {
                up.extend([(peer, Transport::Direct(Method::Sleeve)), (peer, Transport::Relay)]);
            }
            let before = std::mem::replace(&mut agent.transports, up.clone());
            self.drive(at, |control_plane, now| {
                for &(peer, transport) in up.difference(&before) {
                    control_plane.handle_transport(
                        TransportEvent::Up { peer, transport, max_packet: MAX_PACKET },
                        now,
                    );
                }
                for &(peer, transport) in before.difference(&up) {
                    let reason = "no session with this peer".to_owned();
                    control_plane.handle_transport(TransportEvent::Down { peer, transport, reason }, now);
                }
            });
        }
    }

    /// Returns whether a node has keys for a distant peer that needs encryption. They stay valid if the peer's timer ends first.
    pub fn has_session_on_demand(&self, at: NodeIndex, to: NodeIndex) -> bool {
        let peer = self.name_of(to);
        self.machines[at].agent.as_ref().is_some_and(|agent| {
            agent.transports.contains(&(peer, Transport::Relay))
                && agent.snapshot.as_ref().is_some_and(|snapshot| snapshot.table.is_on_demand(peer))
        })
    }

    /// Makes the pods of one node send packets to those of another.
    pub fn send_packets(&mut self, from: NodeIndex, to: NodeIndex) {
        let peer = self.name_of(to);
        self.drive(from, |control_plane, now| control_plane.handle_traffic(&[peer], now));
    }

    /// Returns the number of peers whose pods a node has routes to.
    pub fn routes(&self, at: NodeIndex) -> usize {
        let snapshot = self.machines[at].agent.as_ref().and_then(|agent| agent.snapshot.as_ref());
        snapshot.map_or(0, |snapshot| snapshot.table.routes.len())
    }

    /// Returns the path that a node uses for packets to another node's pods.
    pub fn path(&self, from: NodeIndex, to: NodeIndex) -> Option<Path> {
        let peer = self.name_of(to);
        let snapshot = self.machines[from].agent.as_ref()?.snapshot.as_ref()?;
        snapshot.table.routes.iter().find(|route| route.peer == peer).map(|route| route.path)
    }

    /// Returns the nodes that such a packet passes. `None` if it is lost.
    pub fn trace(&self, from: NodeIndex, to: NodeIndex) -> Option<Vec<NodeIndex>> {
        self.trace_path(from, to, self.path(from, to)?)
    }

    /// Returns whether the tables of relays lead such a packet to a node that it has passed.
    pub fn has_loop(&self, from: NodeIndex, to: NodeIndex) -> bool {
        let relay = |path: Path| match path.via {
            Via::Direct => None,
            Via::Relay(hop) => self.node_of(hop),
        };
        let first = self.path(from, to).and_then(relay);
        let mut relays = std::iter::successors(first, |&at| relay(self.relay_path(at, to)?));
        relays.nth(self.nodes().len()).is_some()
    }

    /// Returns the path on which a relay forwards frames to a node.
    fn relay_path(&self, at: NodeIndex, to: NodeIndex) -> Option<Path> {
        let (snapshot, peer) = (self.machines[at].agent.as_ref()?.snapshot.as_ref()?, self.name_of(to));
        Some(snapshot.table.relay_routes.iter().find(|route| route.peer == peer)?.path)
    }

    /// Returns the last published peers without a link.
    pub fn unlinked(&self, at: NodeIndex) -> Vec<NodeIndex> {
        let agent = self.machines[at].agent.as_ref();
        let names = agent.into_iter().flat_map(|agent| &agent.unlinked);
        names.filter_map(|unlinked| self.node_of(unlinked.name)).collect()
    }

    /// Sends a message from one agent to another through the mesh.
    pub fn send_message(&mut self, from: NodeIndex, to: NodeIndex, body: RoutedBody) {
        let to = self.name_of(to);
        self.drive(from, |control_plane, now| control_plane.send_routed(to, body, now));
    }

    /// Returns the messages that a data plane has received since the last call, with their senders.
    pub fn take_messages(&mut self, at: NodeIndex) -> Vec<(NodeIndex, MeshHandshake)> {
        let agent = self.machines[at].agent.as_mut();
        let messages = agent.map(|agent| std::mem::take(&mut agent.messages)).unwrap_or_default();
        messages.into_iter().filter_map(|(from, body)| Some((self.node_of(from)?, body))).collect()
    }

    /// Lets this number of seconds pass while pods send packets.
    pub fn run_with_traffic(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.step(Step::Traffic);
            self.step(Step::Wait(Duration::from_secs(1)));
        }
    }

    pub(crate) fn node_of(&self, peer: PeerName) -> Option<NodeIndex> {
        let [_, _, high, _, _, low] = peer.mac();
        // A clone has the name of another machine.
        let first_owner = usize::from(u16::from_be_bytes([high, low]))
            .checked_sub(1)
            .filter(|it| self.nodes().contains(it));
        first_owner.into_iter().chain(self.nodes()).find(|&node| self.name_of(node) == peer)
    }

    pub(super) fn start_transports(&mut self) {
        for (at, to) in self.nodes().flat_map(|at| self.nodes().map(move |to| (at, to))).collect::<Vec<_>>() {
            let peer = self.name_of(to);
            for transport in Method::ALL.map(Transport::Direct).into_iter().chain([Transport::Relay]) {
                if at != to {
                    let up = TransportEvent::Up { peer, transport, max_packet: MAX_PACKET };
                    self.drive(at, |control_plane, now| control_plane.handle_transport(up, now));
                }
            }
        }
    }

    pub(super) fn send_traffic(&mut self) {
        let peers: Vec<_> = self.nodes().map(|to| self.name_of(to)).collect();
        self.nodes()
            .for_each(|at| self.drive(at, |control_plane, now| control_plane.handle_traffic(&peers, now)));
    }

    pub(super) fn probe(&mut self, at: NodeIndex, probe: Probe) {
        self.count_probe(probe.packet_len);
        let content = u64::from(probe.packet_len.max(SMALL_PROBE));
        self.count_exchange(at, content);
        let Some(to) = self.node_of(probe.peer) else { return };
        let Some(nodes) = self.trace_path(at, to, probe.path) else { return };
        let [.., last, _] = nodes[..] else { return };
        // A relay receives the probe and sends it on.
        nodes[1..]
            .iter()
            .chain(&nodes[1..nodes.len() - 1])
            .for_each(|&node| self.count_exchange(node, content));
        // The reply returns to the last relay, which forwards it by its own table.
        let back = match probe.path.via {
            Via::Direct => self.trace_path(to, at, probe.path),
            Via::Relay(_) => [Method::Sleeve, Method::Quic]
                .into_iter()
                .find_map(|method| self.trace_path(to, at, Path::relay(method, self.name_of(last)))),
        };
        self.count_probe(0);
        if back.is_some() {
            let Probe { peer, path, nonce, packet_len, .. } = probe;
            let incarnation = self.machines[at].disk.starts;
            let reply = ProbeReply { peer, path, nonce, packet_len };
            let delay = self.network.delay() + self.network.delay();
            let faults = [Fault::LostProbe, Fault::DoubledProbe, Fault::OvertakenProbe];
            self.send_unreliably(delay, Event::ProbeReply { at, incarnation, reply }, faults);
        }
    }

    fn count_probe(&mut self, packet_len: u32) {
        let (count, bytes) = self.cost.probes;
        self.cost.probes = (count + 1, bytes + probe_bytes(packet_len));
    }

    pub(super) fn on_probe_reply(&mut self, at: NodeIndex, incarnation: u64, reply: ProbeReply) {
        if self.machines[at].disk.starts == incarnation {
            self.drive(at, |control_plane, now| control_plane.handle_probe_reply(reply, now));
        }
    }

    /// Returns whether a node's firewall accepts VXLAN packets from another node.
    fn accepts_vxlan(&self, at: NodeIndex, from: NodeIndex) -> bool {
        let snapshot = self.machines[at].agent.as_ref().and_then(|agent| agent.snapshot.as_ref());
        let peer = self.name_of(from);
        snapshot
            .is_some_and(|snapshot| snapshot.table.vteps.binary_search_by_key(&peer, |it| it.peer).is_ok())
    }

    /// Returns the nodes that a frame passes. `None` if it is lost.
    fn trace_path(&self, from: NodeIndex, to: NodeIndex, mut path: Path) -> Option<Vec<NodeIndex>> {
        let mut nodes = vec![from];
        while nodes.len() <= MAX_HOPS {
            let at = *nodes.last()?;
            let next = match path.via {
                Via::Direct => to,
                Via::Relay(hop) => self.node_of(hop)?,
            };
            // Relays drop a frame that would return to the previous node or to its sender.
            if nodes.first() == Some(&next) || nodes.iter().rev().nth(1) == Some(&next) {
                return None;
            }
            let arrives = self.can_reach(at, next)
                && self.routers_pass(at, next, path.method)
                && !self.blocked.contains(&(at, next, path.method))
                && (path.method != Method::FastDp || self.accepts_vxlan(next, at));
            self.machines[next].agent.as_ref().filter(|_| arrives)?.snapshot.as_ref()?;
            nodes.push(next);
            if next == to {
                return Some(nodes);
            }
            path = self.relay_path(next, to)?;
        }
        None
    }
}
