//! Finds out which peers are behind NAT or use TCP, and what is therefore between this peer and another.
//!
//! A peer is behind NAT if a neighbour sees it at another address than the one that it uses for their link. Only the peer itself
//! can tell that from a second address of its own. So it publishes the result as a feature in its advertisement.

use weave_proto::PeerName;
use weave_proto::local::status::{NatKind, NatStatus, Obstacle};
use weave_proto::peer::Features;

use super::Topology;
use crate::Direction;
use crate::links::Link;
use crate::peers::link_to;
use crate::sparse::MIN_LINKS;

impl Topology {
    /// Updates the features of this peer that follow from its links.
    pub(super) fn update_own_obstacles(&mut self) {
        let mut features = self.hello.features;
        if self.links.in_use().any(|link| self.is_translated(link)) {
            features = features.with(Features::BEHIND_NAT);
        }
        if self.links.in_use().any(|link| link.is_tcp() && link.direction == Direction::Outbound) {
            features = features.with(Features::USES_TCP);
        }
        if features != self.hello.features && self.should_keep_links() {
            features = features.with(Features::KEEPS_LINKS);
        }
        if features != self.own.features() {
            self.own.set_features(features);
            self.connector.sparse.keeps_links = features.has(Features::KEEPS_LINKS);
            self.connector.invalidate();
            self.reports.add_peers(self.peers.saved.iter().map(|peer| peer.name));
        }
    }

    /// Returns whether this peer, which is behind NAT or uses TCP, should link with all others even in a large mesh. Without a link,
    /// pods wait until VXLAN has failed, and the probes spoil the introduction.
    ///
    /// A peer with several neighbours in its own network does not. Otherwise one machine outside a cloud would make all nodes in
    /// that cloud link with each other.
    fn should_keep_links(&self) -> bool {
        let nearby =
            self.links.in_use().filter(|link| self.is_seen_at_own_address(link) == Some(true)).count();
        nearby < MIN_LINKS && self.connector.dials_all(self.peers.saved.expected().count())
    }

    fn is_translated(&self, link: &Link) -> bool {
        self.is_seen_at_own_address(link) == Some(false)
    }

    /// Returns whether the neighbour on a link sees this peer at its own address. `None` if that is unknown, or the link uses TCP.
    fn is_seen_at_own_address(&self, link: &Link) -> Option<bool> {
        let seen = link_to(self.peers.advertisement(link.peer())?, self.me())?.udp_addr()?;
        let local = link.local.filter(|_| !link.is_tcp())?;
        // The scope of an IPv6 address is not on the wire.
        Some((seen.ip(), seen.port()) == (local.ip(), local.port()))
    }

    /// Returns whether a peer, or this one, has a feature.
    pub fn has_feature(&self, peer: PeerName, feature: Features) -> bool {
        if peer == self.me() {
            return self.own.features().has(feature);
        }
        self.peers.saved.get(peer).is_some_and(|saved| saved.features.has(feature))
    }

    /// Returns what is between this peer and another. `None` if they use UDP, and see each other's own address.
    pub fn obstacle(&self, peer: PeerName) -> Option<Obstacle> {
        let is_own_end_translated = match self.links.to(peer) {
            Some(link) if link.is_tcp() => return Some(Obstacle::Tcp),
            Some(link) => self.is_translated(link),
            None if [self.me(), peer].iter().any(|&end| self.has_feature(end, Features::USES_TCP)) => {
                return Some(Obstacle::NoUdp);
            }
            None => self.own.features().has(Features::BEHIND_NAT),
        };
        // Two peers behind the same NAT use their own addresses.
        let is_other_end_translated = self.has_feature(peer, Features::BEHIND_NAT)
            && self.peers.saved.get(peer)?.underlay != self.peers.local_address(peer);
        match (is_own_end_translated, is_other_end_translated) {
            (true, true) if !self.has_dialled_as_target(peer) => Some(Obstacle::TwoNats),
            (true, _) | (_, true) => Some(Obstacle::Nat),
            (false, false) => None,
        }
    }

    /// Returns whether the link with a peer leads to one of the operator's targets. A NAT at that address forwards the agent's
    /// ports, as that of a virtual machine in a cloud does.
    fn has_dialled_as_target(&self, peer: PeerName) -> bool {
        let link = self.links.to(peer).filter(|link| link.direction == Direction::Outbound);
        link.and_then(|link| self.connector.addresses.entry(link.addr))
            .is_some_and(|entry| entry.intent.is_target)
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
        let address = *seen.first()?;
        // A router that keeps ports gives another one to a flow whose port is taken.
        let kind = if seen.iter().any(|other| local.is_none_or(|local| local.port() == other.port())) {
            NatKind::KeepsPorts
        } else if seen.iter().all(|other| other.port() == address.port()) {
            NatKind::ChangesPorts
        } else {
            NatKind::RandomPorts
        };
        Some(NatStatus { kind, address })
    }
}
