//! Derives from the forwarding table and the sessions how the engine (`crate::sleeve`) sends to each peer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use weave_paths::Path;
use weave_proto::PeerName;

use super::Driver;
use super::underlay_mtu::FALLBACK_MAX_PACKET;
use crate::sleeve::{Egress, NextHop, PeerConfig, SendVia};

impl Driver {
    /// Gives the engine its peers, if they have changed.
    pub(super) fn update_engine_peers(&mut self) {
        let peers = self.build_engine_peers();
        if let Ok(tunnel) = &self.tunnel
            && peers != self.engine_peers
        {
            tunnel.engine.set_peers(peers.clone());
            self.engine_peers = peers;
        }
    }

    /// Returns the peers that the engine must know. In a large mesh, most peers have only VXLAN, and are left
    /// out.
    fn build_engine_peers(&mut self) -> Vec<PeerConfig> {
        let relay_paths: BTreeMap<PeerName, Path> =
            self.table.relay_routes.iter().map(|route| (route.peer, route.path)).collect();
        let mut names = self.sessions.peers();
        for route in &self.table.routes {
            if route.path.is_encrypted() {
                names.insert(route.peer);
            }
        }
        names.extend(relay_paths.keys());

        let now = Instant::now();
        names.into_iter().map(|name| self.engine_peer(name, relay_paths.get(&name).copied(), now)).collect()
    }

    /// Returns how the engine sends to a peer: the packets of pods by its route, and the relay frames of
    /// others by `relay_path`.
    fn engine_peer(&mut self, peer: PeerName, relay_path: Option<Path>, now: Instant) -> PeerConfig {
        let direct_mtu = self.max_direct_packet(peer);
        let route = self.table.route(peer);
        let is_on_demand = route.is_some_and(|route| route.is_on_demand);
        // Without a route or its QUIC connection, UDP is the default. `send_via` checks that the peer accepts
        // it.
        let egress = route.and_then(|route| self.egress(peer, route.path)).unwrap_or(Egress::Udp);
        let mtu = route.and_then(|route| route.mtu).or(direct_mtu).unwrap_or(FALLBACK_MAX_PACKET);
        let datagram_len = mtu as usize + egress.overhead();

        let send_with = self.send_via(peer, egress, now);
        let ranges = route.map(|route| Arc::clone(&route.ranges)).unwrap_or_default();
        let hop = relay_path.and_then(|path| self.next_hop(peer, path));
        PeerConfig { peer, ranges, send_with, is_on_demand, hop, datagram_len }
    }

    /// Returns the session for packets to a peer. `None` if they cannot be sent now. Those to an on-demand
    /// peer then wait in the engine.
    fn send_via(&self, peer: PeerName, egress: Egress, now: Instant) -> Option<SendVia> {
        let route = self.table.route(peer);
        let is_on_demand = route.is_some_and(|route| route.is_on_demand);
        let (index, session) = self.sessions.session_for_packets(peer, is_on_demand, now)?;
        if (egress == Egress::Udp && !session.accepts_udp()) || route.is_some_and(|route| route.awaits_path) {
            return None;
        }
        Some(SendVia { session: index, egress })
    }

    /// Returns where relay frames to a peer go next. `None` if the path lacks its session or QUIC connection.
    fn next_hop(&self, peer: PeerName, path: Path) -> Option<NextHop> {
        let session = self.sessions.session_for(peer).map(|(index, _)| index);
        Some(match self.egress(peer, path)? {
            Egress::Relay(hop) => NextHop::Relay(hop),
            Egress::Quic(quic) => NextHop::Quic { session: session?, quic },
            Egress::Udp | Egress::UdpPort(_) => NextHop::Udp { session: session? },
        })
    }
}
