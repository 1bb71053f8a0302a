//! Finds out whether this peer is behind NAT or a firewall or uses TCP, and which peers are on its side of
//! that obstacle.
//!
//! A peer is behind NAT if a neighbour sees it at another address than the one that it uses for their link.
//! Only the peer itself can tell that from a second address of its own. So it publishes the result as a
//! feature in its advertisement. A peer with any of these obstacles is *hidden*.

use std::collections::BTreeSet;

use weave_proto::PeerName;
use weave_proto::peer::Features;

use super::Topology;
use super::obstacles::Translation;
use crate::Direction;
use crate::demand::is_hidden;
use crate::links::Link;
use crate::subnets::{is_same_family, is_same_subnet};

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
        if own_network == *self.connector.own_network() {
            return;
        }
        self.reports.add_peers(own_network.symmetric_difference(self.connector.own_network()).copied());
        self.connector.set_own_network(own_network);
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
        features
    }

    /// Returns the links on which the neighbour sees this peer at its own address.
    fn untranslated_links(&self) -> impl Iterator<Item = &Link> {
        self.links.in_use().filter(|link| self.translation(link) == Translation::Absent)
    }

    /// Returns the peers to which a chain of links without an obstacle leads. In a cloud, a link with one
    /// outside machine puts a node behind NAT, but no NAT is between that node and the others.
    fn find_own_network(&self) -> BTreeSet<PeerName> {
        let neighbours = self.untranslated_links().map(Link::peer);
        let mut found: BTreeSet<_> = neighbours.filter(|&peer| self.obstacle(peer).is_none()).collect();

        let mut to_visit: Vec<_> = found.iter().copied().collect();
        while let Some(peer) = to_visit.pop() {
            for next in self.snapshot.graph().neighbours(peer) {
                if !found.contains(&next) && self.is_open_to(peer, next) && self.is_open_to(next, peer) {
                    found.insert(next);
                    to_visit.push(next);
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
}
