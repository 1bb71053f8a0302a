//! Shares what peers list about their nodes: the hash of their policies, their extra addresses and their TCP port.
//!
//! These are in one signed *listing* per peer, which a [directory](super::directory) replicates.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use weave_proto::peer::Features;
use weave_proto::peer::directory::Listing;
use weave_proto::peer::labels::NodeLabels;
use weave_proto::{Nickname, PeerName};

use super::ControlPlane;
use super::directory::Mesh;

impl ControlPlane {
    /// Sets what this peer lists about its node. It must be valid.
    pub fn set_labels(&mut self, labels: NodeLabels, now: Instant) {
        self.directories.labels.set_own(&mut Mesh::new(&self.topology, &mut self.outputs), labels);
        self.update_old_listings();
        self.run_until_idle(now);
    }

    /// Adds the listings that an earlier run has saved. With them, the agent knows a peer's policies before
    /// a link leads to it.
    pub fn restore_labels(&mut self, listings: Vec<Listing<NodeLabels>>, now: Instant) {
        let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
        for listing in listings {
            self.directories.labels.restore(mesh, listing, now);
        }
    }

    /// Returns the listings of the other peers.
    pub fn label_listings(&self) -> Vec<Arc<Listing<NodeLabels>>> {
        let others = self.directories.labels.listings().values().filter(|peer| peer.listing.owner != self.me);
        others.map(|peer| Arc::clone(&peer.listing)).collect()
    }

    /// Returns the other peers that enforce policies, each with the hash of these. Unreachable peers count,
    /// too.
    pub fn peers_with_policies(&self) -> Vec<(Nickname, u64)> {
        let mut peers = Vec::new();
        for listing in self.label_listings() {
            if let Some(hash) = listing.entries.policies
                && let Some(peer) = self.topology.known_peer(listing.owner)
                && self.shares_policies_with(peer.features)
            {
                peers.push((peer.nickname.clone(), hash));
            }
        }
        peers
    }

    /// Returns the peers that [`Self::peers_with_policies`] may lack, because their first listing is on its way.
    ///
    /// A neighbour announces all listings when its link comes up. So a new peer has got that announcement by
    /// the time that its request for addresses is answered.
    pub fn awaited_labels(&self) -> BTreeSet<PeerName> {
        self.directories.labels.awaited_owners()
    }

    /// Returns whether a peer with these features should have the same policies as this one. The Nodes of a
    /// cluster have its policies, and cannot have the directory of an outside machine.
    pub(super) fn shares_policies_with(&self, features: Features) -> bool {
        features.has(Features::OUTSIDE) == self.topology.own_advertisement().features.has(Features::OUTSIDE)
    }

    /// Returns the extra addresses of all other nodes.
    pub fn peer_extra_addresses(&self) -> BTreeSet<IpAddr> {
        let listings = self.directories.labels.listings().values().map(|peer| &peer.listing);
        let others = listings.filter(|listing| listing.owner != self.me);
        others.flat_map(|listing| self.owned_extra_addresses(listing)).collect()
    }

    /// Returns the extra addresses in a listing, except those outside its owner's ranges.
    fn owned_extra_addresses(&self, listing: &Listing<NodeLabels>) -> impl Iterator<Item = IpAddr> {
        let listed = listing.entries.extra_addresses.iter().map(|&address| IpAddr::V4(address));
        listed.filter(|&address| self.ipam.owner_of(address) == Some(listing.owner))
    }

    /// Returns the addresses at which other agents accept links by TCP: the TCP targets, and the ports that
    /// peers list.
    pub(super) fn tcp_listeners(&self) -> BTreeSet<SocketAddr> {
        let mut listeners = self.topology.tcp_targets();
        for (&peer, listed) in self.directories.labels.listings() {
            if let Some(port) = listed.listing.entries.tcp_port
                && let Some(address) = self.topology.untranslated_address(peer)
            {
                listeners.insert(SocketAddr::new(address, port));
            }
        }
        listeners
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]

    use super::*;
    use crate::Output;
    use crate::control_plane::status::tests::seeded;

    /// Each such output makes the agent read the listings of all peers again.
    #[test]
    fn own_listing_is_not_reported_as_a_change_of_the_peers() {
        let mut control_plane = seeded(&[1, 2], &[]);
        while control_plane.poll_output().is_some() {}
        control_plane.set_labels(NodeLabels { policies: Some(7), ..NodeLabels::default() }, Instant::now());
        assert!(control_plane.directories.labels.listings().contains_key(&control_plane.me));
        assert!(
            std::iter::from_fn(|| control_plane.poll_output()).all(|it| !matches!(it, Output::LabelsChanged))
        );
    }
}
