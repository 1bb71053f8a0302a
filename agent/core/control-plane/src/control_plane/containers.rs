//! Shares the records of containers, in one signed *listing* per host, which a [directory](super::directory) replicates.
//!
//! An agent of 0.7.0 neither reads that directory nor passes it on. So an agent that has seen one also fills the
//! [`old_listings`]. It does so until it stops, because a node that is rolled back starts with those that it has saved.

mod old_listings;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use weave_proto::containers::{ListingVersion, PeerState};
use weave_proto::peer::Features;
use weave_proto::peer::containers::{ContainerListing, ListedItem};
use weave_proto::peer::directory::{Entries, Listing};
use weave_proto::peer::labels::NodeLabels;
use weave_proto::{AddressRange, PeerName};
use weave_topology::SavedPeer;

use super::ControlPlane;
use super::directory::Mesh;

/// What is known about the containers of another peer. Cheap to make and to compare.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerContainers {
    /// The peer.
    pub state: PeerState,
    /// The addresses at which its containers count.
    pub ranges: Vec<AddressRange>,
    /// Whether a listing says if the peer has policies. One that has never had any may list nothing.
    pub is_labelled: bool,
    source: Source,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Source {
    Records(Arc<Listing<ContainerListing>>),
    Old(Arc<Listing<NodeLabels>>, Option<Arc<Listing>>),
    Nothing,
}

impl PeerContainers {
    /// Returns the peer's items in ascending order.
    pub fn items(&self) -> Vec<ListedItem> {
        match &self.source {
            Source::Records(listing) => listing.entries.items.clone(),
            Source::Old(labels, names) => {
                let names = names.as_ref().map_or(&[][..], |listing| &listing.entries.names);
                old_listings::read(&labels.entries.containers, names)
            }
            Source::Nothing => Vec::new(),
        }
    }

    /// Returns whether the peer owns an address.
    pub fn owns(&self, address: IpAddr) -> bool {
        self.ranges.iter().any(|range| range.contains(address))
    }

    /// Returns the same peer without items.
    #[must_use]
    pub fn emptied(&self) -> Self {
        Self { source: Source::Nothing, ..self.clone() }
    }

    /// Returns whether [`Self::items`] is certain to give the same for both.
    pub fn has_items_of(&self, other: &Self) -> bool {
        self.source == other.source
    }
}

impl ControlPlane {
    /// Sets the listing of this node's containers. It must be valid.
    pub fn set_containers(&mut self, listing: ContainerListing, now: Instant) {
        self.directories.containers.set_own(&mut Mesh::new(&self.topology, &mut self.outputs), listing);
        self.update_old_listings();
        self.run_until_idle(now);
    }

    /// Returns the version of the last listing from [`Self::set_containers`].
    pub fn own_containers_version(&self) -> Option<ListingVersion> {
        let serial = self.directories.containers.own()?.serial;
        Some(ListingVersion { uid: self.topology.own_advertisement().uid, serial })
    }

    /// Adds the listings that an earlier run has saved. With them, policies know the containers of a peer
    /// before a link leads to it.
    pub fn restore_containers(&mut self, listings: Vec<Listing<ContainerListing>>, now: Instant) {
        let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
        for listing in listings {
            self.directories.containers.restore(mesh, listing, now);
        }
    }

    /// Returns the listings of the other peers.
    pub fn container_listings(&self) -> Vec<Arc<Listing<ContainerListing>>> {
        let all = self.directories.containers.listings().values();
        all.filter(|peer| peer.listing.owner != self.me).map(|peer| Arc::clone(&peer.listing)).collect()
    }

    /// Returns what is known about the containers of each other peer.
    pub fn peer_containers(&self) -> BTreeMap<PeerName, PeerContainers> {
        let mut ranges = self.ipam.ranges();
        let others = self.topology.known_peers().filter(|peer| peer.name != self.me);
        others
            .map(|peer| (peer.name, self.containers_of(peer, ranges.remove(&peer.name).unwrap_or_default())))
            .collect()
    }

    fn containers_of(&self, peer: &SavedPeer, ranges: Vec<AddressRange>) -> PeerContainers {
        let has_records = peer.features.has(Features::RECORDS);
        let records = self.directories.containers.listings().get(&peer.name).filter(|_| has_records);
        let labels = self.directories.labels.listings().get(&peer.name);
        let names = self.directories.names.listings().get(&peer.name);

        let of_records =
            records.map(|it| ListingVersion { uid: it.listing.uid, serial: it.listing.entries.serial });
        let serial = labels.and_then(|it| old_listings::serial(&it.listing.entries.containers));
        let old = labels.filter(|it| !has_records || !it.listing.entries.containers.is_empty());
        let of_old = old.map(|it| ListingVersion { uid: it.listing.uid, serial: serial.unwrap_or(0) });
        let source = match (records, old) {
            // The old listings are newer if only agents of 0.7.0 lead to the peer.
            (Some(records), _) if of_records >= of_old => Source::Records(Arc::clone(&records.listing)),
            (_, Some(old)) => Source::Old(Arc::clone(&old.listing), names.map(|it| Arc::clone(&it.listing))),
            (_, None) => Source::Nothing,
        };

        let unreachable_since = records.and_then(|it| it.unreachable_since);
        let state = PeerState {
            nickname: peer.nickname.clone(),
            version: of_records.max(of_old),
            unreachable_since: unreachable_since.or_else(|| labels?.unreachable_since),
            separates_networks: peer.features.has(Features::NETWORKS),
            has_policies: labels.is_some_and(|it| it.listing.entries.policies.is_some()),
        };
        PeerContainers { state, ranges, is_labelled: labels.is_some(), source }
    }

    /// Notes that an agent of 0.7.0 has run on this node until now, so that its peers may still be rolled back.
    pub const fn follow_older_agent(&mut self) {
        self.directories.fills_old_listings = true;
    }

    /// Begins to fill the old listings if the mesh has an agent of 0.7.0.
    pub(super) fn follow_older_peers(&mut self) {
        if !self.directories.fills_old_listings {
            self.update_old_listings();
        }
    }

    /// Puts this node's containers into the old listings, if any peer may need that.
    pub(super) fn update_old_listings(&mut self) {
        let Some(own) = self.directories.containers.own() else { return };
        let is_needed = &mut self.directories.fills_old_listings;
        *is_needed =
            *is_needed || self.topology.known_peers().any(|peer| !peer.features.has(Features::RECORDS));
        if !*is_needed {
            return;
        }
        let (containers, names) = old_listings::write(own);
        let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
        if let Some(labels) = self.directories.labels.own() {
            let labels =
                NodeLabels { containers, extra_addresses: labels.extra_addresses.clone(), ..*labels };
            self.directories.labels.set_own(mesh, labels);
        }
        if let Some(groups) = self.directories.names.own().map(|entries| entries.groups.clone()) {
            self.directories.names.set_own(mesh, Entries { names, groups });
        }
    }
}
