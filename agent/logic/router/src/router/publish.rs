//! Publishes changes: peers to the overlay, the node's state to the kernel, and terms to the neighbours.
//!
//! Event handlers only note in `Unpublished` what has changed. `Router::poll_output` then calls `publish`
//! once for many events.
//!
//! * A *snapshot* is the state that the kernel must be configured for.
//! * The *terms* say whether this peer requires encryption of the packets that it exchanges with one
//!   neighbour.
//! * A *distant* peer has no link with this one and normally needs none, because the mesh is large.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use weave_paths::PeerInfo;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::{EncryptionTerms, Features, MeshHandshake, Message};
use weave_proto::{AddressRange, Cidr, PeerName};
use weave_topology::{LinkId, Watch};

use super::Router;
use super::unpublished::Changes;
use crate::node::{NodeSnapshot, UnlinkedPeer};
use crate::{Notice, Output, StoreOp};

/// What was last published.
#[derive(Debug, Default)]
pub(super) struct Published {
    /// The addresses of each owner.
    ranges: BTreeMap<PeerName, Vec<AddressRange>>,
    unlinked: BTreeMap<PeerName, UnlinkedPeer>,
    snapshot: Option<NodeSnapshot>,
    /// The terms that each neighbour got, and on which link.
    terms: BTreeMap<PeerName, (LinkId, EncryptionTerms)>,
}

impl Published {
    /// Returns the number of peers that own addresses.
    pub(super) fn owners(&self) -> usize {
        self.ranges.len()
    }
}

impl Router {
    /// Publishes what has changed since the last call. Changes of paths and of this peer's addresses never
    /// wait.
    pub(super) fn publish(&mut self, now: Instant) {
        let changes = self.unpublished.take_due(self.topology.is_large(), now);
        self.publish_changes(changes, now);
        self.pass_needed_links(now);
    }

    /// Passes the changes to the overlay, and outputs what follows for the data plane and the kernel.
    fn publish_changes(&mut self, changes: Changes, now: Instant) {
        let Changes { mut peers, ranges: has_ranges, listings: has_listings, other: has_other } = changes;
        if has_ranges {
            self.update_ranges(&mut peers);
        }

        let has_peers = !peers.is_empty();
        let concerns_overlay = has_other || has_ranges || has_peers;
        if concerns_overlay {
            self.update_overlay(&peers, now);
            self.send_terms();
            self.send_ipv6_range();
        }

        peers.extend(self.overlay.take_changed_sessions());
        self.publish_unlinked_peers(&peers);
        self.forward_overlay_outputs();
        let table_changed = self.overlay.take_changed();
        // Only the snapshots that other peers cause are limited.
        let is_caused_by_peers = (table_changed && has_peers) || has_listings;
        if is_caused_by_peers {
            self.unpublished.count_snapshot(now);
        }
        if table_changed || concerns_overlay || has_listings {
            self.publish_snapshot(table_changed);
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

    /// Reads the ranges of all owners, and adds those that this concerns to `peers`.
    fn update_ranges(&mut self, peers: &mut BTreeSet<PeerName>) {
        let old = std::mem::replace(&mut self.published.ranges, self.ipam.ranges());
        if old.is_empty() {
            peers.extend(self.topology.known_peers().map(|peer| peer.name));
        }

        let new = &self.published.ranges;
        for peer in old.keys().chain(new.keys()) {
            if old.get(peer) != new.get(peer) {
                peers.insert(*peer);
            }
        }
    }

    /// Returns what is known about another peer. `None` if it must have no path.
    fn peer_info(&self, name: PeerName) -> Option<PeerInfo> {
        if name == self.me || self.lockout.contains(name) {
            return None;
        }
        let peer = self.topology.known_peer(name)?;
        Some(PeerInfo {
            features: peer.features,
            underlay: peer.underlay.map(|addr| addr.ip()),
            // The address of a removed peer may be another node's or a pod's by now.
            overlay: peer
                .overlay
                .filter(|&address| self.ipam.owner_of(address).is_none_or(|owner| owner == name)),
            ranges: self.ranges_of(name).into(),
            relays: self.topology.relays(name),
            is_sparse: self.topology.is_sparse(peer),
            is_distant: self.topology.is_distant(peer),
            obstacle: self.topology.obstacle(name),
            is_in_other_network: self.topology.is_in_other_network(name),
        })
    }

    fn ranges_of(&self, peer: PeerName) -> Vec<Cidr> {
        let Some(ranges) = self.published.ranges.get(&peer) else { return Vec::new() };
        ranges.iter().flat_map(|range| range.cidrs()).collect()
    }

    fn forward_overlay_outputs(&mut self) {
        while let Some(output) = self.overlay.poll_output() {
            match output {
                weave_paths::Output::Probe(probe) => {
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
            let Some(terms) = self.overlay.terms(peer) else { continue };
            let is_sent = self.published.terms.get(&peer) == Some(&(link, terms));
            if !is_sent && self.topology.known_peer(peer).is_some() {
                self.published.terms.insert(peer, (link, terms));
                self.outputs.push_back(Output::Send { link, message: Message::Terms(terms) });
            }
        }
    }

    /// Passes a message of another peer's data plane to that of this node.
    pub(crate) fn on_handshake(&mut self, from: PeerName, message: MeshHandshake, now: Instant) {
        // In a large mesh, a peer without a link asks for keys if it has encrypted traffic, or if VXLAN
        // fails. This node must probe, too.
        if self.topology.known_peer(from).is_some_and(|peer| self.topology.is_distant(peer)) {
            if self.unpublished.has_peer(from) {
                self.overlay.handle_changed_peers([(from, self.peer_info(from))].into(), now);
            }
            self.overlay.handle_urgent_probe(from, now);
            // The data plane answers only the peers that were published.
            self.publish_unlinked_peers(&BTreeSet::from([from]));
        }
        self.outputs.push_back(Output::Handshake { from, message });
    }

    /// Updates the `changed` peers in the list of those that need keys through the mesh. Publishes the list
    /// if it now differs.
    pub(super) fn publish_unlinked_peers(&mut self, changed: &BTreeSet<PeerName>) {
        let mut has_changed = false;
        for &name in changed {
            let unlinked = self.unlinked_peer(name);
            has_changed |= self.published.unlinked.remove(&name) != unlinked;
            if let Some(peer) = unlinked {
                self.published.unlinked.insert(name, peer);
            }
        }
        if has_changed {
            self.outputs
                .push_back(Output::UnlinkedPeers(self.published.unlinked.values().cloned().collect()));
        }
    }

    /// Returns a reachable peer without a link, if both have tunnels in user space and may need them.
    fn unlinked_peer(&self, name: PeerName) -> Option<UnlinkedPeer> {
        if name == self.me {
            return None;
        }
        let peer = self.topology.known_peer(name)?;

        let is_distant = self.topology.is_distant(peer);
        // A distant peer of a large mesh gets keys only on demand.
        let needs_keys =
            !is_distant || self.overlay.needs_session(name) || self.topology.needed_links().contains(&name);
        let is_unlinked = self.topology.link_to(name).is_none() && self.topology.is_reachable(name);
        let both_have_tunnels =
            has_tunnels(self.topology.own_advertisement().features) && has_tunnels(peer.features);
        if !is_unlinked || !both_have_tunnels || !needs_keys {
            return None;
        }

        let distant = if is_distant { self.topology.peer(name) } else { None };
        Some(UnlinkedPeer {
            name,
            key: peer.key,
            underlay: peer.underlay.map(|addr| addr.ip()),
            awaits_introduction: self.topology.awaits_introduction(name),
            relays: self.topology.relays(name),
            distant_uid: distant.map(|peer| peer.advertisement.uid),
        })
    }

    /// Outputs a snapshot, unless it equals the last one.
    fn publish_snapshot(&mut self, table_changed: bool) {
        let extra_addresses = self.extra_addresses();
        let address = self.own_addresses.exposed();
        let own_ranges = self.ranges_of(self.me);
        let ipv6 = self.ipv6_range();
        let tcp_listeners = self.tcp_listeners();
        let other_ipv6 = self.other_ipv6_ranges();
        let table = if table_changed { Some(self.overlay.table()) } else { None };

        // Ignore changes of the pods: ADD and DEL configure the kernel themselves.
        if let Some(old) = &self.published.snapshot
            && old.address == address
            && old.extra_addresses == extra_addresses
            && old.own_ranges == own_ranges
            && old.ipv6 == ipv6
            && old.other_ipv6 == other_ipv6
            && old.tcp_listeners == tcp_listeners
            && table.as_ref().is_none_or(|table| *table == *old.table)
        {
            return;
        }

        let new = NodeSnapshot {
            universe: self.range,
            ipv6,
            other_ipv6,
            address,
            extra_addresses,
            own_ranges,
            tcp_listeners,
            table: table.unwrap_or_else(|| self.overlay.table()).into(),
            pods: self.ipam.allocations().filter_map(|allocation| allocation.port.clone()).collect(),
        };
        self.outputs.push_back(Output::Publish(Box::new(new.clone())));
        self.published.snapshot = Some(new);
    }

    /// Returns the addresses that are allocated under [`AttachmentKey::extra`], sorted.
    fn extra_addresses(&self) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for allocation in self.ipam.allocations() {
            if allocation.key.is_reserved() && allocation.key == AttachmentKey::extra(allocation.address) {
                addresses.push(allocation.address);
            }
        }
        addresses.sort_unstable();
        addresses
    }
}

/// Returns whether a peer with these features has tunnels in user space.
fn has_tunnels(features: Features) -> bool {
    features.has(Features::SLEEVE) || features.has(Features::QUIC)
}
