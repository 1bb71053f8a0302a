//! Publishes changes: peers to the overlay, the node's state to the kernel, and terms to the neighbours.

use std::collections::BTreeMap;
use std::time::Instant;

use weave_overlay::PeerInfo;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::{Features, Message};
use weave_proto::{AddressRange, Cidr, PeerName};
use weave_topology::SavedPeer;

use super::Router;
use crate::node::{NodeSnapshot, UnlinkedPeer};
use crate::{Notice, Output, StoreOp};

impl Router {
    /// Publishes everything that has changed since the last call.
    pub(crate) fn publish(&mut self, now: Instant) {
        let graph_changed = std::mem::take(&mut self.graph_changed);
        let ranges_changed = std::mem::take(&mut self.ranges_changed);
        let changed = std::mem::take(&mut self.state_changed) || graph_changed || ranges_changed;
        if ranges_changed {
            let to_cidrs = |ranges: &[AddressRange]| ranges.iter().flat_map(|range| range.cidrs()).collect();
            self.ranges = self.ipam.ranges().iter().map(|(&peer, ranges)| (peer, to_cidrs(ranges))).collect();
        }
        if graph_changed {
            self.relays = self.topology.relays();
        }
        if changed {
            self.overlay.handle_peers(self.peer_infos(), now);
            self.send_terms();
            self.publish_unlinked_peers();
        }
        self.forward_overlay_outputs();
        let table_changed = self.overlay.take_changed();
        if table_changed || changed {
            self.publish_snapshot(table_changed);
        }
    }

    fn other_peers(&self) -> impl Iterator<Item = &SavedPeer> {
        self.topology.known_peers().filter(|peer| peer.name != self.me)
    }

    fn peer_infos(&self) -> BTreeMap<PeerName, PeerInfo> {
        let info = |peer: &SavedPeer| PeerInfo {
            features: peer.features,
            underlay: peer.underlay.map(|addr| addr.ip()),
            // The address of a removed peer may be another node's or a pod's by now.
            overlay: peer.overlay.filter(|it| self.ipam.owner_of(*it).is_none_or(|owner| owner == peer.name)),
            ranges: self.ranges_of(peer.name),
            relays: self.relays_to(peer.name),
        };
        self.other_peers().map(|peer| (peer.name, info(peer))).collect()
    }

    fn ranges_of(&self, peer: PeerName) -> Vec<Cidr> {
        self.ranges.get(&peer).cloned().unwrap_or_default()
    }

    fn relays_to(&self, peer: PeerName) -> Vec<PeerName> {
        self.relays.get(&peer).cloned().unwrap_or_default()
    }

    fn forward_overlay_outputs(&mut self) {
        while let Some(output) = self.overlay.poll_output() {
            match output {
                weave_overlay::Output::Probe(probe) => self.outputs.push_back(Output::Probe(probe)),
                // A neighbour that does not know of a removal yet may still send the removed peer's record.
                weave_overlay::Output::Persist(path) if self.removed.contains(&path.peer) => {}
                weave_overlay::Output::Persist(path) => self.persist(StoreOp::Path(path)),
                weave_overlay::Output::Notify(change) => {
                    let nickname = self.nickname(change.peer);
                    self.outputs.push_back(Output::Notify(Notice::Overlay(change, nickname)));
                }
            }
        }
    }

    /// Sends the encryption terms on each new link, and when they change.
    fn send_terms(&mut self) {
        self.terms.retain(|_, (link, _)| self.topology.peer_of(*link).is_some());
        let linked: Vec<_> = self
            .relays
            .keys()
            .filter_map(|&peer| Some((peer, self.topology.link_to(peer)?.0, self.overlay.terms(peer)?)))
            .collect();
        for (peer, link, terms) in linked {
            if self.terms.insert(peer, (link, terms)) != Some((link, terms)) {
                self.outputs.push_back(Output::Send { link, message: Message::Terms(terms) });
            }
        }
    }

    /// Publishes the peers without a link if they have changed. Only peers with tunnels in user space matter.
    fn publish_unlinked_peers(&mut self) {
        let has_tunnels = |features: Features| features.has(Features::SLEEVE) || features.has(Features::QUIC);
        if !has_tunnels(self.topology.own_record().features) {
            return;
        }
        let is_unlinked = |peer: &&SavedPeer| {
            has_tunnels(peer.features)
                && self.topology.link_to(peer.name).is_none()
                && self.topology.is_reachable(peer.name)
        };
        let unlinked = self.other_peers().filter(is_unlinked).map(|peer| UnlinkedPeer {
            name: peer.name,
            key: peer.key,
            underlay: peer.underlay.map(|addr| addr.ip()),
            relays: self.relays_to(peer.name),
        });
        let unlinked: Vec<_> = unlinked.collect();
        if unlinked != self.unlinked {
            self.unlinked.clone_from(&unlinked);
            self.outputs.push_back(Output::UnlinkedPeers(unlinked));
        }
    }

    fn publish_snapshot(&mut self, table_changed: bool) {
        let reserved = self.ipam.allocations().filter(|allocation| allocation.key.is_reserved());
        let extra = reserved.filter(|allocation| allocation.key == AttachmentKey::extra(allocation.address));
        let mut extra_addresses: Vec<_> = extra.map(|allocation| allocation.address).collect();
        extra_addresses.sort_unstable();
        let (address, own_ranges) = (self.expose.address(), self.ranges_of(self.me));
        let table = table_changed.then(|| self.overlay.table());
        // Ignore changes of the pods: ADD and DEL configure the kernel themselves.
        let is_same = |old: &NodeSnapshot| {
            (old.address, &old.extra_addresses, &old.own_ranges) == (address, &extra_addresses, &own_ranges)
                && table.as_ref().is_none_or(|table| *table == old.table)
        };
        if self.snapshot.as_ref().is_some_and(is_same) {
            return;
        }
        let new = NodeSnapshot {
            universe: self.universe,
            address,
            extra_addresses,
            own_ranges,
            table: table.unwrap_or_else(|| self.overlay.table()),
            pods: self.ipam.allocations().filter_map(|allocation| allocation.port.clone()).collect(),
        };
        self.outputs.push_back(Output::Publish(Box::new(new.clone())));
        self.snapshot = Some(new);
    }
}
