//! Finds out which peers are behind NAT or a firewall or use TCP, and what is therefore between this peer and
//! another.
//!
//! A peer is behind NAT if a neighbour sees it at another address than the one that it uses for their link.
//! Only the peer itself can tell that from a second address of its own. So it publishes the result as a
//! feature in its advertisement.
//!
//! A firewall lets in only answers, as a NAT does. So it is the same obstacle. `reachability.rs` has the test
//! for it.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use weave_proto::PeerName;
use weave_proto::local::status::{NatKind, NatStatus, Obstacle};
use weave_proto::peer::Features;

use super::Topology;
use crate::demand::{is_behind_router, is_hidden};
use crate::links::Link;
use crate::peers::link_to;
use crate::sparse::MIN_LINKS;
use crate::subnets::{is_global, is_same_family, is_same_subnet};
use crate::{Direction, PortState};

/// Whether a NAT translates this peer's address on a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Translation {
    Absent,
    Present,
    /// The link uses TCP, or one of the two addresses is not known.
    Unknown,
}

impl Topology {
    /// Updates the features of this peer that follow from its links, and the peers on its side of them.
    pub(super) fn update_own_obstacles(&mut self) {
        let features = self.observed_features();
        if features != self.own.features() {
            self.set_own_features(features);
        }
        self.update_own_network(features);
    }

    /// Publishes new features. They may change the obstacle to each peer.
    fn set_own_features(&mut self, features: Features) {
        self.own.set_features(features);
        self.connector.set_own_features(features);
        self.reports.add_peers(self.peers.saved.iter().map(|peer| peer.name));
    }

    fn update_own_network(&mut self, features: Features) {
        let own_network = if is_hidden(features) { self.find_own_network() } else { BTreeSet::new() };
        self.reports.add_peers(own_network.symmetric_difference(&self.connector.own_network).copied());
        if own_network != self.connector.own_network {
            self.connector.invalidate();
        }
        self.connector.own_network = own_network;
    }

    /// Returns the configured features, with those that the links show.
    fn observed_features(&self) -> Features {
        let mut features = self.hello.features;
        if self.links.in_use().any(|link| self.is_translated(link)) {
            features = features.with(Features::BEHIND_NAT);
        }
        if self.links.in_use().any(|link| self.is_filtered(link)) {
            features = features.with(Features::BEHIND_FIREWALL);
        }
        if self.links.in_use().any(|link| link.is_tcp() && link.direction == Direction::Outbound) {
            features = features.with(Features::USES_TCP);
        }
        if is_hidden(features) && self.must_link_with_old_agents() {
            features = features.with(Features::KEEPS_LINKS);
        }
        features
    }

    /// Returns whether the mesh has agents of 0.2.0 that need a link with this site. Without one, their pods
    /// wait until VXLAN has failed. A peer with several neighbours in its own network is no site, but a node
    /// in a cloud.
    fn must_link_with_old_agents(&self) -> bool {
        if self.untranslated_links().count() >= MIN_LINKS {
            return false;
        }
        let has_old_agents = self.peers.saved.expected().any(|peer| !peer.features.has(Features::QUIET));
        has_old_agents && self.connector.dials_all(self.peers.saved.expected().count())
    }

    /// Returns the links on which the neighbour sees this peer at its own address.
    fn untranslated_links(&self) -> impl Iterator<Item = &Link> {
        self.links.in_use().filter(|link| self.translation(link) == Translation::Absent)
    }

    /// Returns the peers to which a chain of links without an obstacle leads. In a cloud, a link with one
    /// outside machine puts a node behind NAT, but no NAT is between that node and the others.
    fn find_own_network(&self) -> BTreeSet<PeerName> {
        let nearby = self.untranslated_links();
        let mut unread: Vec<_> =
            nearby.map(Link::peer).filter(|&peer| self.obstacle(peer).is_none()).collect();
        let mut found: BTreeSet<_> = unread.iter().copied().collect();

        while let Some(peer) = unread.pop() {
            for next in self.snapshot.graph().neighbours(peer) {
                if !found.contains(&next) && self.is_open_to(peer, next) && self.is_open_to(next, peer) {
                    found.insert(next);
                    unread.push(next);
                }
            }
        }
        found
    }

    /// Returns whether the advertisements show no NAT and no firewall in front of `peer`, as its neighbour
    /// `witness` sees it.
    fn is_open_to(&self, peer: PeerName, witness: PeerName) -> bool {
        let Some(seen) = self.address_seen_by(witness, peer) else { return false };
        let is_nearby = self.address_seen_by(peer, witness).is_some_and(|other| is_same_subnet(seen, other));
        let is_translated =
            self.peers.local_address(peer).is_some_and(|local| is_same_family(local, seen) && local != seen);
        let is_filtered = !is_nearby && self.has_feature(peer, Features::BEHIND_FIREWALL);
        !is_translated && !is_filtered
    }

    /// Returns whether a firewall without NAT is in front of this end of a link. A stateless filter between
    /// the subnets of a cluster fails the tests of both ends. So two failures count only if another link has
    /// shown this peer to be a site.
    fn is_filtered(&self, link: &Link) -> bool {
        let is_test_conclusive =
            link.peer_port == Some(PortState::Open) || is_behind_router(self.own.features());
        link.is_own_port_closed && is_test_conclusive && self.translation(link) == Translation::Absent
    }

    /// Returns whether a NAT or a firewall is in front of a peer, as seen from this one.
    fn is_behind_other_router(&self, peer: PeerName) -> bool {
        let Some(saved) = self.peers.saved.get(peer).filter(|saved| is_behind_router(saved.features)) else {
            return false;
        };

        let may_be_closed = match self.links.to(peer) {
            Some(link) => link.leaves_subnet() && link.peer_port != Some(PortState::Open),
            None => !self.connector.own_network.contains(&peer),
        };
        let is_translated = match (saved.underlay, self.peers.local_address(peer)) {
            // The peer publishes its own address in only one family.
            (Some(seen), Some(local)) if !is_same_family(seen, local) => may_be_closed,
            // Two peers behind the same NAT use their own addresses.
            (seen, local) => seen != local,
        };
        (is_translated && saved.features.has(Features::BEHIND_NAT))
            || (may_be_closed && saved.features.has(Features::BEHIND_FIREWALL))
    }

    /// Returns whether the link with a peer crosses the internet, even if nothing is in its way. The nodes of
    /// one cluster can have public addresses, too. So this is false between two Nodes of Kubernetes, and
    /// without encryption. A large mesh has few links anyway.
    pub fn is_in_other_network(&self, peer: PeerName) -> bool {
        if self.is_large() {
            return false;
        }
        let Some(link) = self.links.to(peer) else { return false };

        let is_public = link.leaves_subnet() && is_global(link.addr) && link.local.is_some_and(is_global);
        // Nodes of Kubernetes have neither of these two features.
        let are_both_nodes = !self.either_has_feature(peer, Features::MEMBERS)
            && !self.either_has_feature(peer, Features::OUTSIDE);
        is_public && self.either_has_feature(peer, Features::ENCRYPT) && !are_both_nodes
    }

    fn is_translated(&self, link: &Link) -> bool {
        self.translation(link) == Translation::Present
    }

    /// Compares this peer's own address on a link with the one at which the neighbour sees it.
    fn translation(&self, link: &Link) -> Translation {
        if link.is_tcp() {
            return Translation::Unknown;
        }
        let Some(seen) = self.address_seen_by(link.peer(), self.me()) else { return Translation::Unknown };
        let Some(local) = link.local else { return Translation::Unknown };

        // The scope of an IPv6 address is not on the wire.
        if seen.ip() == local.ip() && seen.port() == local.port() {
            Translation::Absent
        } else {
            Translation::Present
        }
    }

    /// Returns the UDP address that the advertisement of `witness` has for `peer`.
    fn address_seen_by(&self, witness: PeerName, peer: PeerName) -> Option<SocketAddr> {
        link_to(self.peers.advertisement(witness)?, peer)?.udp_addr()
    }

    /// Returns whether this peer or the other one has a feature.
    fn either_has_feature(&self, peer: PeerName, feature: Features) -> bool {
        self.has_feature(self.me(), feature) || self.has_feature(peer, feature)
    }

    /// Returns whether a peer, or this one, has a feature.
    pub fn has_feature(&self, peer: PeerName, feature: Features) -> bool {
        if peer == self.me() {
            return self.own.features().has(feature);
        }
        self.peers.saved.get(peer).is_some_and(|saved| saved.features.has(feature))
    }

    /// Returns what is between this peer and another. `None` if they use UDP, and can dial each other's own
    /// address.
    pub fn obstacle(&self, peer: PeerName) -> Option<Obstacle> {
        let is_own_end_hidden = match self.links.to(peer) {
            Some(link) if link.is_tcp() => return Some(Obstacle::Tcp),
            Some(link) => self.is_translated(link) || self.is_filtered(link),
            None if self.connector.own_network.contains(&peer) => false,
            None if self.either_has_feature(peer, Features::USES_TCP) => {
                return Some(Obstacle::NoUdp);
            }
            None => is_behind_router(self.own.features()),
        };
        match (is_own_end_hidden, self.is_behind_other_router(peer)) {
            (true, true) if !self.has_dialled_as_target(peer) => Some(Obstacle::TwoNats),
            (true, _) | (_, true) => Some(Obstacle::Nat),
            (false, false) => None,
        }
    }

    /// Returns whether the link with a peer leads to one of the operator's targets. A NAT at that address
    /// forwards the agent's ports, as that of a virtual machine in a cloud does.
    fn has_dialled_as_target(&self, peer: PeerName) -> bool {
        let Some(link) = self.links.to(peer) else { return false };
        link.direction == Direction::Outbound && self.connector.leads_to_target(link)
    }

    /// Returns the NAT that a peer, or this one, is behind.
    pub fn nat(&self, peer: PeerName) -> Option<NatStatus> {
        if !self.has_feature(peer, Features::BEHIND_NAT) {
            return None;
        }

        let local = self.advertisement(peer)?.signature?.local;
        let mut seen = self.snapshot.read_addresses(peer, &self.peers);
        seen.extend(self.links.to(peer).and_then(Link::udp_addr));
        seen.retain(|&addr| Some(addr) != local);
        // Of two families, IPv4 is the translated one.
        if seen.iter().any(SocketAddr::is_ipv4) {
            seen.retain(SocketAddr::is_ipv4);
        }

        let address = *seen.first()?;
        Some(NatStatus { kind: nat_kind(local, &seen), address })
    }
}

/// Classifies a NAT by the addresses at which neighbours have `seen` a peer that sends from `local`.
fn nat_kind(local: Option<SocketAddr>, seen: &[SocketAddr]) -> NatKind {
    // A router that keeps ports gives another one to a flow whose port is taken.
    if seen.iter().any(|other| local.is_none_or(|local| local.port() == other.port())) {
        NatKind::KeepsPorts
    } else if seen.windows(2).all(|pair| pair[0].port() == pair[1].port()) {
        NatKind::ChangesPorts
    } else {
        NatKind::RandomPorts
    }
}
