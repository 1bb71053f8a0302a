//! Informs the data plane of the peers without a link, with which it negotiates keys through the mesh.
//!
//! A *distant* peer has no link with this one and normally needs none, because the mesh is large.

use std::collections::BTreeSet;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::{Features, MeshHandshake};

use super::ControlPlane;
use crate::Output;
use crate::node::UnlinkedPeer;

impl ControlPlane {
    /// Passes a message of another peer's data plane to that of this node.
    pub(crate) fn on_handshake(&mut self, from: PeerName, message: MeshHandshake, now: Instant) {
        // In a large mesh, a peer without a link asks for keys if it has encrypted traffic, or if VXLAN
        // fails. This node must probe, too.
        if self.topology.known_peer(from).is_some_and(|peer| self.topology.is_distant(peer)) {
            // A large mesh publishes changes of peers with a delay, but the overlay must know this one now.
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
            let previous = self.unlinked.remove(&name);
            has_changed |= previous != unlinked;
            if let Some(peer) = unlinked {
                self.unlinked.insert(name, peer);
            }
        }
        if has_changed {
            self.outputs.push_back(Output::UnlinkedPeers(self.unlinked.values().cloned().collect()));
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
}

/// Returns whether a peer with these features has tunnels in user space.
fn has_tunnels(features: Features) -> bool {
    features.has(Features::SLEEVE) || features.has(Features::QUIC)
}
