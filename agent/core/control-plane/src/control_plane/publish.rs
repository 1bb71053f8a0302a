//! Publishes changes: peers to the overlay, the node's state to the kernel, and terms to the neighbours.
//!
//! Event handlers only note in `Unpublished` what has changed. `ControlPlane::poll_output` then calls `publish`
//! once for many events.
//!
//! * The *overlay* selects the path of the pods' packets to each peer.
//! * A *snapshot* is the state that the kernel must be configured for.
//! * The *terms* say whether this peer requires encryption of the packets that it exchanges with one
//!   neighbour.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use weave_paths::PeerInfo;
use weave_proto::peer::{EncryptionTerms, Message};
use weave_proto::{AddressRange, Cidr, PeerName};
use weave_topology::{LinkId, SavedPeer, Watch};

use super::ControlPlane;
use super::mesh_size::MeshSize;
use super::unpublished::Changes;
use crate::node::NodeSnapshot;
use crate::{Notice, Output, StoreOp};

/// What was last published.
#[derive(Debug, Default)]
pub(super) struct Published {
    /// The addresses of each owner.
    ranges: BTreeMap<PeerName, Vec<AddressRange>>,
    pub(super) snapshot: Option<NodeSnapshot>,
    /// The terms that each neighbour got, and on which link.
    terms: BTreeMap<PeerName, (LinkId, EncryptionTerms)>,
}

impl Published {
    /// Returns the number of peers that own addresses.
    pub(super) fn owner_count(&self) -> usize {
        self.ranges.len()
    }
}

impl ControlPlane {
    /// Publishes the changes that are due. A large mesh may delay changes of other peers, but never those of
    /// paths or of this peer's addresses.
    pub(super) fn publish(&mut self, now: Instant) {
        let mut changes = self.unpublished.take_due(MeshSize::of(&self.topology), now);
        if changes.ranges {
            changes.peers.append(&mut self.update_ranges());
        }

        // The overlay comes first, because all later steps read its results.
        if changes.affect_mesh() {
            self.update_overlay(&changes.peers, now);
            self.overlay.handle_link_sources(self.topology.link_sources(), now);
            self.send_terms();
        }
        self.publish_sessions(&changes.peers);
        self.forward_overlay_outputs();
        self.publish_snapshot(&changes, now);
        self.pass_needed_links(now);
    }

    /// Informs the data plane of changes among the peers that need a session without a link.
    fn publish_sessions(&mut self, changed_peers: &BTreeSet<PeerName>) {
        let mut affected = changed_peers.clone();
        affected.extend(self.overlay.take_changed_sessions());
        self.publish_unlinked_peers(&affected);
    }

    /// Outputs a snapshot if it differs from the last one.
    fn publish_snapshot(&mut self, changes: &Changes, now: Instant) {
        let has_table_changed = self.overlay.take_changed();
        if has_table_changed {
            self.publish_table();
        } else if changes.affect_mesh() || changes.listings {
            self.publish_addresses();
        }

        // Only the snapshots that other peers cause count against the limit of a large mesh.
        let is_caused_by_peers = (has_table_changed && !changes.peers.is_empty()) || changes.listings;
        if is_caused_by_peers {
            self.unpublished.count_snapshot(now);
        }
    }

    /// Informs the topology of the peers with which the overlay needs a link.
    fn pass_needed_links(&mut self, now: Instant) {
        if self.overlay.needed_links() != self.topology.needed_links() {
            self.topology.set_needed_links(self.overlay.needed_links().clone(), now);
            self.run_until_idle(now);
        }
    }

    fn update_overlay(&mut self, peers: &BTreeSet<PeerName>, now: Instant) {
        let infos = peers.iter().map(|&peer| (peer, self.peer_info(peer)));
        if self.published.snapshot.is_none() {
            // The first call replaces all peers, because the overlay has restored paths to some that may no
            // longer be known.
            let known = infos.filter_map(|(peer, info)| Some((peer, info?))).collect();
            self.overlay.handle_peers(known, now);
        } else {
            self.overlay.handle_changed_peers(infos.collect(), now);
        }
    }

    /// Reads the ranges of all owners, and returns the peers whose ranges have changed. If no ranges were
    /// published before, as at the start, also returns all known peers.
    fn update_ranges(&mut self) -> BTreeSet<PeerName> {
        let old = std::mem::replace(&mut self.published.ranges, self.ipam.ranges());
        let mut peers = BTreeSet::new();
        if old.is_empty() {
            peers.extend(self.topology.known_peers().map(|peer| peer.name));
        }

        let new = &self.published.ranges;
        for peer in old.keys().chain(new.keys()) {
            if old.get(peer) != new.get(peer) {
                peers.insert(*peer);
            }
        }
        peers
    }

    /// Returns what is known about another peer. `None` if it must have no path.
    pub(super) fn peer_info(&self, name: PeerName) -> Option<PeerInfo> {
        if name == self.me || self.lockout.is_locked_out(name) {
            return None;
        }
        let peer = self.topology.known_peer(name)?;
        Some(PeerInfo {
            features: peer.features,
            underlay: peer.underlay.map(|addr| addr.ip()),
            overlay: self.usable_overlay_address(peer),
            ranges: self.ranges_of(name).into(),
            relays: self.topology.relays(name),
            is_sparse: self.topology.is_sparse(peer),
            is_distant: self.topology.is_distant(peer),
            is_linked: self.topology.link_to(name).is_some(),
            obstacle: self.topology.obstacle(name),
            is_in_other_network: self.topology.is_in_other_network(name),
        })
    }

    /// Returns a peer's own address in the overlay, unless another peer owns it. The address of a removed
    /// peer may be another node's or a pod's by now.
    fn usable_overlay_address(&self, peer: &SavedPeer) -> Option<IpAddr> {
        let address = peer.overlay?;
        match self.ipam.owner_of(address) {
            Some(owner) if owner != peer.name => None,
            Some(_) | None => Some(address),
        }
    }

    /// Returns the last published ranges of a peer, as networks.
    pub(super) fn ranges_of(&self, peer: PeerName) -> Vec<Cidr> {
        let Some(ranges) = self.published.ranges.get(&peer) else { return Vec::new() };
        ranges.iter().flat_map(|range| range.cidrs()).collect()
    }

    fn forward_overlay_outputs(&mut self) {
        while let Some(output) = self.overlay.poll_output() {
            match output {
                weave_paths::Output::Probe(probe) => {
                    // An urgent probe means that packets to the peer may be lost. Links may have failed, too.
                    if probe.urgent {
                        for link in self.topology.suspect_links(probe.peer) {
                            self.outputs.push_back(Output::Watch(link, Watch::ProbeNow));
                        }
                    }
                    self.outputs.push_back(Output::Probe(probe));
                }
                // A neighbour that does not know of a removal yet may still send the removed peer's
                // advertisement.
                weave_paths::Output::Persist(path) if self.removals.is_forgotten(path.peer) => {}
                weave_paths::Output::Persist(path) => self.persist(StoreOp::Path(path)),
                weave_paths::Output::Notify(change) => {
                    let nickname = self.nickname(change.peer);
                    self.outputs.push_back(Output::Notify(Notice::Overlay(change, nickname)));
                }
            }
        }
    }

    /// Sends the encryption terms on each new link, and when they change.
    fn send_terms(&mut self) {
        self.published.terms.retain(|_, (link, _)| self.topology.peer_of(*link).is_some());
        for (peer, link) in self.topology.links() {
            // A large mesh publishes changes with a delay. Until then, the overlay may have an old address.
            if self.unpublished.has_peer(peer) {
                continue;
            }
            let Some(terms) = self.overlay.terms(peer) else { continue };
            let is_sent = self.published.terms.get(&peer) == Some(&(link, terms));
            if !is_sent && self.topology.known_peer(peer).is_some() {
                self.published.terms.insert(peer, (link, terms));
                self.outputs.push_back(Output::Send { link, message: Message::Terms(terms) });
            }
        }
    }
}
