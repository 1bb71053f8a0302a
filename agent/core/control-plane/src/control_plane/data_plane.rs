//! Handles what the data plane reports: transports, replies to probes, and traffic.
//!
//! Most of these events concern only the overlay, which selects the path to each peer. They are frequent, so
//! they skip `run_until_idle`, and [`ControlPlane::poll_output`] publishes their effects.

use std::net::IpAddr;
use std::time::Instant;

use weave_paths::{Method, Overlay, ProbeReply, TransportEvent};
use weave_proto::{Cidr, PeerName};

use super::ControlPlane;

impl ControlPlane {
    /// Handles a transport that is up or down.
    pub fn handle_transport(&mut self, event: TransportEvent, now: Instant) {
        self.overlay_for_event(now).handle_transport(event, now);
    }

    /// Handles the reply to an [`Output::Probe`](crate::Output::Probe).
    pub fn handle_probe_reply(&mut self, reply: ProbeReply, now: Instant) {
        self.overlay_for_event(now).handle_reply(reply, now);
    }

    /// Handles the source address of the VXLAN packets that a peer without a link sends to this node.
    pub fn handle_vxlan_source(&mut self, peer: PeerName, addr: IpAddr, now: Instant) {
        // A handshake through the mesh can end after a link has come up. Its source may be for another
        // address of this node.
        if self.topology.link_to(peer).is_none() {
            self.overlay_for_event(now).handle_vxlan_source(peer, addr, now);
        }
    }

    /// Handles the present subnets of this node's addresses. They decide this node's terms.
    pub fn handle_own_subnets(&mut self, subnets: Vec<Cidr>, now: Instant) {
        self.overlay_for_event(now).handle_own_subnets(subnets, now);
        self.unpublished.note_other();
    }

    /// Handles the new address from which a peer's encrypted packets come.
    pub fn handle_roamed(&mut self, peer: PeerName, addr: IpAddr, now: Instant) {
        self.topology.handle_roamed(peer, addr, now);
        self.run_until_idle(now);
    }

    /// Handles the list of peers to which pods have sent packets since the last call.
    pub fn handle_traffic(&mut self, peers: &[PeerName], now: Instant) {
        self.overlay_for_event(now).handle_traffic(peers, now);
        let has_outputs = self.topology.handle_traffic(peers, now);
        if has_outputs {
            self.run_until_idle(now);
        }
    }

    /// Handles a probe that the peer has marked as urgent, because its packets to this node may be lost.
    pub fn handle_urgent_probe(&mut self, peer: PeerName, now: Instant) {
        self.overlay_for_event(now).handle_urgent_probe(peer, now);
    }

    /// Handles a probe or a key confirmation that a peer has sent directly, across a NAT or by TCP.
    pub fn handle_contact(&mut self, peer: PeerName, method: Method, now: Instant) {
        self.overlay_for_event(now).handle_contact(peer, method, now);
    }

    /// Handles the list of peers to which this node has relayed packets since the last call.
    pub fn handle_relay_traffic(&mut self, peers: &[PeerName], now: Instant) {
        self.overlay_for_event(now).handle_relay_traffic(peers, now);
    }

    /// Returns the overlay to handle an event. [`Self::poll_output`] publishes the effects.
    pub(super) const fn overlay_for_event(&mut self, now: Instant) -> &mut Overlay {
        self.unpublished.note_event(now);
        &mut self.overlay
    }
}
