//! Decides which addresses may be dialled, and how urgently.
//!
//! The result is one [`DialIntent`] per address. It is computed from scratch after each change of the mesh,
//! and says nothing about past attempts: the [`AddressBook`](crate::address_book::AddressBook) has those.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use weave_proto::PeerName;

use super::Connector;
use crate::address_book::{DialIntent, DialPriority};
use crate::mesh_snapshot::MeshView;

pub(super) type Intents = BTreeMap<SocketAddr, DialIntent>;

/// The UDP addresses of this peer's links, each with the peer at the other end.
pub(super) type LinkedAddresses = BTreeMap<SocketAddr, PeerName>;

impl Connector {
    /// Returns the intents for the addresses of all links, of the operator's targets, and of the peers that
    /// were discovered through the mesh.
    pub(super) fn dial_intents(&self, view: MeshView<'_>) -> Intents {
        let linked = view.links.addresses();

        // The address of a link is not dialled. It needs an intent, so that the address book still knows its
        // peer when the link ends.
        let mut intents = Intents::new();
        for (&addr, &peer) in &linked {
            intents.insert(addr, DialIntent::linked(peer));
        }

        // The order matters: a target replaces an earlier intent for its address, and a discovered address
        // does not.
        self.add_target_intents(&mut intents, &linked, view);
        self.add_discovered_intents(&mut intents, &linked, view);

        // A rest is a long pause after several failed attempts. Targets in the address family that no link
        // uses get another rest than `set_rests` gives them, so they come last.
        self.set_rests(&mut intents, view);
        self.mark_second_family_targets(&mut intents, &linked, view);
        intents
    }

    /// Returns how much a link to `addr` is needed. `expected` is the peer to assume if the address book
    /// knows none there.
    pub(super) fn dial_priority(
        &self,
        addr: SocketAddr,
        expected: Option<PeerName>,
        linked: &LinkedAddresses,
        view: MeshView<'_>,
    ) -> DialPriority {
        if linked.contains_key(&addr) {
            return DialPriority::Unneeded;
        }
        match self.addresses.peer_at(addr).or(expected) {
            Some(peer) if view.links.has_udp(peer) => DialPriority::Unneeded,
            // The peer's link uses TCP. A link by UDP would replace it, so the connection limit does not
            // apply.
            Some(peer) if view.links.has(peer) => DialPriority::Required,
            unlinked => self.sparse.priority(unlinked, view),
        }
    }
}
