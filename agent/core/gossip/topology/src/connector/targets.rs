//! Computes the intents for the *targets*: the addresses that the operator has told this peer to dial.
//!
//! A peer behind NAT or a firewall, or one that links by TCP, is *hidden*: other peers cannot simply dial it.
//! It joins the mesh by dialling a target that is not hidden, its *hub*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use weave_proto::PeerName;
use weave_proto::peer::is_large_mesh;

use super::Connector;
use super::intents::{Intents, LinkedAddresses};
use crate::address_book::{AddressEntry, AddressSource, DialIntent, DialPriority};
use crate::demand::is_hidden;
use crate::mesh_snapshot::MeshView;

impl Connector {
    /// Adds the targets that may be dialled. In a large mesh, these are only a random sample
    /// ([`crate::sparse`]) and the targets that are exempt from it.
    pub(super) fn add_target_intents(
        &self,
        intents: &mut Intents,
        linked: &LinkedAddresses,
        view: MeshView<'_>,
    ) {
        let sampled = self.resolver.addresses().filter(|&addr| self.sparse.may_dial_target(addr));
        let exempt = self.exempt_targets.iter().flat_map(|target| self.resolver.addresses_of(target));
        let unanswering = self.peers_at_unanswering_addresses(view);

        let targets: BTreeSet<SocketAddr> = sampled.chain(exempt).collect();
        // A large mesh needs no link with a target that it reaches through others. A small one dials them
        // all.
        let reachable =
            if self.sparse.is_large() { reachable_peers_at(&targets, view) } else { BTreeMap::new() };

        for addr in targets {
            let reachable_peer = reachable.get(&addr).copied();
            let unanswering_peer = unanswering.get(&addr).copied();
            let mut priority = self.dial_priority(addr, reachable_peer.or(unanswering_peer), linked, view);
            if priority == DialPriority::Spare && self.needs_hub_at(addr, view) {
                priority = DialPriority::Optional;
            }

            // The intent names a peer only if the address may never answer. Otherwise the dial identifies it.
            let mut intent = DialIntent::new(priority, unanswering_peer);
            intent.source = AddressSource::Target;
            intents.insert(addr, intent);
        }
    }

    /// Returns whether this peer wants the target at `addr` as a hub, even if a large mesh does not need the
    /// link. A hub that has refused because of its connection limit is not asked again.
    fn needs_hub_at(&self, addr: SocketAddr, view: MeshView<'_>) -> bool {
        // A link is quiet if it crosses a NAT, a firewall or the internet.
        let depends_on_hubs = self.is_hidden && view.links.in_use().any(|link| link.is_quiet);
        // A long list of targets, such as all Nodes of Kubernetes, does not single out any of them as a hub.
        let are_targets_hand_picked = !is_large_mesh(self.sparse.target_count());
        let has_refused = self.addresses.entry(addr).is_some_and(AddressEntry::is_peer_full);
        depends_on_hubs && are_targets_hand_picked && !has_refused
    }

    /// Returns the addresses that may never answer a dial, each with its peer. No attempt would find out that
    /// such a target belongs to a peer that is in the mesh already.
    fn peers_at_unanswering_addresses(&self, view: MeshView<'_>) -> BTreeMap<SocketAddr, PeerName> {
        let mut peers = BTreeMap::new();

        // In Kubernetes, the private address of each Node is a target, also if the Node is behind NAT.
        for peer in view.peers.saved.expected() {
            if is_hidden(peer.features)
                && view.snapshot.graph().is_reachable(peer.name)
                && let Some(private_addr) = view.peers.local_address(peer.name)
            {
                peers.insert(private_addr, peer.name);
            }
        }

        // UDP may be blocked on the way to the host of a TCP target.
        for (target, state) in self.tcp.iter() {
            let Some(peer) = state.peer else { continue };
            for udp_addr in self.resolver.addresses_at_host_of(target) {
                peers.insert(udp_addr, peer);
            }
        }
        peers
    }
}

/// Returns the reachable peers whose last known address is among the `targets`.
fn reachable_peers_at(targets: &BTreeSet<SocketAddr>, view: MeshView<'_>) -> BTreeMap<SocketAddr, PeerName> {
    let mut peers = BTreeMap::new();
    for peer in view.peers.saved.expected() {
        if let Some(addr) = peer.underlay
            && targets.contains(&addr)
            && view.snapshot.graph().is_reachable(peer.name)
        {
            peers.insert(addr, peer.name);
        }
    }
    peers
}
