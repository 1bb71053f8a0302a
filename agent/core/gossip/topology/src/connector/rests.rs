//! Decides how long each address *rests*: after a few failed attempts, it is not dialled for minutes or
//! hours.
//!
//! A peer is *hidden* if it is behind NAT or a firewall, or links by TCP. Many dials to or from such a peer
//! can never succeed, and each costs several kilobytes. So they rest unless pods need the link. A hidden peer
//! stays in the mesh through its *hub*: a target of the operator that it can dial, and that relays its
//! packets.

use std::net::SocketAddr;
use std::time::Duration;

use super::Connector;
use super::intents::Intents;
use crate::address_book::DialIntent;
use crate::demand::{LONG_REST, SHORT_REST, UNKNOWN_REST, is_hidden};
use crate::mesh_snapshot::MeshView;

/// What an address leads to. The first variant that fits applies.
#[derive(Debug, Clone, Copy)]
enum Destination {
    /// A private IPv4 address at which no peer is known.
    UnknownPrivate,
    /// Another address at which no peer is known, or a peer about which nothing is stored.
    Unknown,
    /// A peer with no NAT or firewall in between.
    Nearby,
    /// A peer with which pods need a link.
    InDemand,
    /// A hidden peer to which no links lead, at an address that is no target.
    LostHiddenPeer,
    /// Any other peer to which no links lead.
    LostPeer,
    /// A reachable target. It is a hub, which may relay the packets for any other peer.
    IdleHub,
    /// Any other reachable peer.
    IdlePeer,
}

impl Connector {
    /// Sets the rest of each intent.
    pub(super) fn set_rests(&self, intents: &mut Intents, view: MeshView<'_>) {
        // A link is quiet if it crosses a NAT, a firewall or the internet.
        let has_hub = view.links.in_use().any(|link| link.is_quiet && self.leads_to_target(link));
        for (&addr, intent) in intents {
            intent.rest = self.rest(self.destination(addr, intent, view), has_hub);
        }
    }

    /// Returns how long an address with this destination rests. `None` if it must not rest.
    fn rest(&self, destination: Destination, has_hub: bool) -> Option<Duration> {
        match destination {
            // The address probably belongs to another site's network, and the hub keeps this peer in the
            // mesh.
            Destination::UnknownPrivate if self.is_hidden && has_hub => Some(UNKNOWN_REST),
            // When it returns, it dials the hub. Without a hub, only dials from both ends open the two NATs.
            Destination::LostHiddenPeer if has_hub => Some(SHORT_REST),
            // While pods have traffic across any NAT, they may need this hub as a relay.
            Destination::IdleHub if self.sparse.busy().is_empty() => Some(SHORT_REST),
            Destination::IdlePeer => Some(LONG_REST),
            Destination::UnknownPrivate
            | Destination::Unknown
            | Destination::Nearby
            | Destination::InDemand
            | Destination::LostHiddenPeer
            | Destination::LostPeer
            | Destination::IdleHub => None,
        }
    }

    fn destination(&self, addr: SocketAddr, intent: &DialIntent, view: MeshView<'_>) -> Destination {
        let Some(peer) = intent.peer.or_else(|| self.addresses.peer_at(addr)) else {
            let is_private = matches!(addr, SocketAddr::V4(addr) if addr.ip().is_private());
            return if is_private { Destination::UnknownPrivate } else { Destination::Unknown };
        };
        let Some(saved) = view.peers.saved.get(peer) else { return Destination::Unknown };

        let is_peer_hidden = is_hidden(saved.features);
        let are_both_public = !self.is_hidden && !is_peer_hidden;
        if are_both_public || self.own_network.contains(&peer) {
            return Destination::Nearby;
        }
        if self.sparse.is_in_demand(peer) {
            return Destination::InDemand;
        }

        if !view.snapshot.graph().is_reachable(peer) {
            let dials_hub_on_return = is_peer_hidden && !intent.is_target();
            return if dials_hub_on_return { Destination::LostHiddenPeer } else { Destination::LostPeer };
        }

        // In Kubernetes, the private address of a Node behind NAT is a target too, but it leads to no hub.
        let is_address_behind_nat = is_peer_hidden && view.peers.local_address(peer) == Some(addr);
        if intent.is_target() && !is_address_behind_nat {
            Destination::IdleHub
        } else {
            Destination::IdlePeer
        }
    }
}
