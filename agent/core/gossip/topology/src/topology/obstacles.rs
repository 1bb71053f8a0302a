//! Finds out what is between this peer and another: a NAT, a firewall, or a network that passes only TCP.
//!
//! For a neighbour, the link shows that. For other peers, it follows from the features that both publish
//! ([`super::own_obstacles`]). A firewall lets in only answers, as a NAT does, so both count as
//! [`Obstacle::Nat`]. [`super::reachability`] has the *port test* that finds a firewall.

use std::net::SocketAddr;

use weave_proto::PeerName;
use weave_proto::local::status::Obstacle;
use weave_proto::peer::Features;

use super::Topology;
use crate::demand::is_behind_router;
use crate::links::Link;
use crate::peers::link_to;
use crate::subnets::is_same_family;
use crate::{Direction, PortState};

/// Whether a NAT translates this peer's address on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Translation {
    Absent,
    Present,
    /// The link uses TCP, or one of the two addresses is not known.
    Unknown,
}

impl Topology {
    /// Returns what is between this peer and another. `None` if they use UDP, and can dial each other's own
    /// address.
    pub fn obstacle(&self, peer: PeerName) -> Option<Obstacle> {
        let link = self.links.to(peer);
        if link.is_some_and(Link::is_tcp) {
            return Some(Obstacle::Tcp);
        }
        let is_same_network = self.connector.own_network().contains(&peer);
        if link.is_none() && !is_same_network && self.either_has_feature(peer, Features::USES_TCP) {
            return Some(Obstacle::NoUdp);
        }

        let has_router_here = match link {
            Some(link) => self.is_translated(link) || self.is_filtered(link),
            None => !is_same_network && is_behind_router(self.own.features()),
        };
        let has_router_there = self.is_behind_other_router(peer);

        if has_router_here && has_router_there && !self.has_dialled_as_target(peer) {
            Some(Obstacle::TwoNats)
        } else if has_router_here || has_router_there {
            Some(Obstacle::Nat)
        } else {
            None
        }
    }

    /// Returns whether a firewall without NAT is in front of this end of a link. A stateless filter between
    /// the subnets of a cluster fails the tests of both ends. So two failures count only if another link has
    /// shown this peer to be behind NAT or a firewall.
    pub(super) fn is_filtered(&self, link: &Link) -> bool {
        let is_test_conclusive =
            link.peer_port == Some(PortState::Open) || is_behind_router(self.own.features());
        link.own_port == PortState::Closed
            && is_test_conclusive
            && self.translation(link) == Translation::Absent
    }

    /// Returns whether a NAT or a firewall is in front of a peer, as seen from this one.
    fn is_behind_other_router(&self, peer: PeerName) -> bool {
        let Some(saved) = self.peers.saved.get(peer) else { return false };
        if !is_behind_router(saved.features) {
            return false;
        }

        // The features say that the peer has such a router. This peer may be on the same side of it.
        let may_be_closed = match self.links.to(peer) {
            Some(link) => link.leaves_subnet() && link.peer_port != Some(PortState::Open),
            None => !self.connector.own_network().contains(&peer),
        };
        let may_be_translated = match (saved.underlay, self.peers.local_address(peer)) {
            // The peer publishes its own address in only one family. Addresses of two families cannot be
            // compared, so a NAT is assumed wherever the peer's port may be closed.
            (Some(seen), Some(local)) if !is_same_family(seen, local) => may_be_closed,
            // Two peers behind the same NAT see each other at their own addresses.
            (Some(seen), Some(local)) => !is_same_address(seen, local),
            // Nothing shows that this peer is on the same side.
            (Some(_), None) | (None, Some(_)) => true,
            // There is no address that a NAT could have translated.
            (None, None) => false,
        };

        let is_nat_between = may_be_translated && saved.features.has(Features::BEHIND_NAT);
        let is_firewall_between = may_be_closed && saved.features.has(Features::BEHIND_FIREWALL);
        is_nat_between || is_firewall_between
    }

    /// Returns whether a NAT is known to be in front of this end of a link.
    pub(super) fn is_translated(&self, link: &Link) -> bool {
        self.translation(link) == Translation::Present
    }

    /// Compares this peer's own address on a link with the one at which the neighbour sees it.
    pub(super) fn translation(&self, link: &Link) -> Translation {
        if link.is_tcp() {
            return Translation::Unknown;
        }
        let Some(seen) = self.address_seen_by(link.peer(), self.me()) else { return Translation::Unknown };
        let Some(local) = link.local else { return Translation::Unknown };

        if is_same_address(seen, local) { Translation::Absent } else { Translation::Present }
    }

    /// Returns the UDP address that the advertisement of `witness` has for `peer`.
    pub(super) fn address_seen_by(&self, witness: PeerName, peer: PeerName) -> Option<SocketAddr> {
        link_to(self.peers.advertisement(witness)?, peer)?.udp_addr()
    }

    /// Returns whether this peer or the other one has a feature.
    pub(super) fn either_has_feature(&self, peer: PeerName, feature: Features) -> bool {
        self.has_feature(self.me(), feature) || self.has_feature(peer, feature)
    }

    /// Returns whether a peer, or this one, has a feature.
    pub fn has_feature(&self, peer: PeerName, feature: Features) -> bool {
        if peer == self.me() {
            return self.own.features().has(feature);
        }
        self.peers.saved.get(peer).is_some_and(|saved| saved.features.has(feature))
    }

    /// Returns whether this peer has dialled its link with `peer` at a target's address. A NAT at that
    /// address forwards the agent's ports, as that of a virtual machine in a cloud does.
    fn has_dialled_as_target(&self, peer: PeerName) -> bool {
        let Some(link) = self.links.to(peer) else { return false };
        link.direction == Direction::Outbound && self.connector.leads_to_target(link)
    }
}

/// Compares two addresses without the scope of IPv6, which is not on the wire.
fn is_same_address(seen: SocketAddr, local: SocketAddr) -> bool {
    seen.ip() == local.ip() && seen.port() == local.port()
}
