//! Computes the intents for the addresses that this peer has *discovered*: those at which other peers see a
//! peer, and the last known addresses of lost peers.
//!
//! A peer behind NAT is dialled only after an *introduction*, in which both peers open their NATs for each
//! other (hole punching).

use std::net::SocketAddr;
use std::time::Duration;

use weave_proto::PeerName;

use super::intents::{Intents, LinkedAddresses};
use super::{Connector, SECOND_DIALER_DELAY, needs_introduction};
use crate::SavedPeer;
use crate::address_book::DialIntent;
use crate::demand::is_hidden;
use crate::mesh_snapshot::MeshView;

/// The interval between the first attempts at several addresses of one peer. Usually the first address works.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(1);

/// An address at which a peer may be reached.
struct DiscoveredAddress {
    peer: PeerName,
    addr: SocketAddr,
    /// How long the first attempt waits for those at the peer's better addresses.
    delay: Duration,
}

impl Connector {
    /// Adds the discovered addresses, unless the operator has turned discovery off. An address that has an
    /// intent already keeps it, and only gets its peer filled in if that was unknown.
    pub(super) fn add_discovered_intents(
        &self,
        intents: &mut Intents,
        linked: &LinkedAddresses,
        view: MeshView<'_>,
    ) {
        if !self.discovery {
            return;
        }

        for DiscoveredAddress { peer, addr, delay } in self.discovered_addresses(view) {
            let needs_introduction = self.must_introduce_before_dial(peer, addr, view);
            if needs_introduction && self.waits_for_traffic(peer, view) {
                continue;
            }

            let priority = self.dial_priority(addr, Some(peer), linked, view);
            let mut intent = DialIntent::new(priority, Some(peer));
            intent.delay = delay + self.sparse.first_delay(priority, self.head_start_of(peer, view));
            intent.needs_introduction = needs_introduction;

            // The intent of a target may not know yet which peer is at its address.
            let kept = intents.entry(addr).or_insert(intent);
            kept.peer.get_or_insert(peer);
        }
    }

    /// Returns the possible addresses of the peers without a link by UDP.
    fn discovered_addresses(&self, view: MeshView<'_>) -> Vec<DiscoveredAddress> {
        let own_addresses = self.own_addresses(view);
        let mut found = Vec::new();

        for saved in view.peers.saved.expected().filter(|saved| self.wants_udp_link(saved, view)) {
            let mut delay = Duration::ZERO;
            for addr in self.reported_addresses(saved.name, &own_addresses, view) {
                found.push(DiscoveredAddress { peer: saved.name, addr, delay });
                delay += ADDRESS_INTERVAL;
            }
        }

        for saved in view.peers.saved.lost().filter(|saved| self.wants_udp_link(saved, view)) {
            for addr in view.peers.saved.search_addresses(saved) {
                found.push(DiscoveredAddress { peer: saved.name, addr, delay: Duration::ZERO });
            }
        }
        found
    }

    /// Returns whether `peer` has no link by UDP, and may be dialled for one.
    fn wants_udp_link(&self, peer: &SavedPeer, view: MeshView<'_>) -> bool {
        if peer.name == self.me || view.links.has_udp(peer.name) {
            return false;
        }
        let has_tcp_link = view.links.has(peer.name);
        has_tcp_link || self.sparse.may_dial(peer.name, peer.features)
    }

    /// Returns the addresses at which other peers see this one.
    fn own_addresses(&self, view: MeshView<'_>) -> Vec<SocketAddr> {
        let mut addresses = view.snapshot.read_addresses(self.me, view.peers);
        if let Some(dual) = self.families.own {
            addresses.extend(dual.both());
        }
        addresses
    }

    /// Returns the addresses that the mesh reports for `peer`, the most promising first.
    fn reported_addresses(
        &self,
        peer: PeerName,
        own_addresses: &[SocketAddr],
        view: MeshView<'_>,
    ) -> Vec<SocketAddr> {
        let seen = view.snapshot.addresses(peer).unwrap_or_default();
        let mut addresses = seen.to_vec();
        addresses.extend(self.families.unseen(peer, seen));

        // Many routers do not forward from the inside to their own public address (no hairpinning).
        let is_behind_same_nat =
            addresses.iter().any(|addr| own_addresses.iter().any(|own| own.ip() == addr.ip()));
        if is_behind_same_nat && let Some(private_addr) = view.peers.local_address(peer) {
            addresses.insert(0, private_addr);
        }
        addresses
    }

    /// Returns how long this peer waits for `peer` to dial first, so that the two do not make two links. The
    /// one with the smaller name does not wait.
    fn head_start_of(&self, peer: PeerName, view: MeshView<'_>) -> Duration {
        // After a restart, the others do not know that this peer is back, so they would not dial it soon.
        // Waiting would only delay its pods' encrypted traffic, which needs the keys of the links.
        let may_have_restarted = view.links.count() == 0 && !self.sparse.is_large();
        if self.me > peer && !may_have_restarted { SECOND_DIALER_DELAY } else { Duration::ZERO }
    }

    /// Returns whether each dial of `peer` at `addr` must follow an introduction.
    fn must_introduce_before_dial(&self, peer: PeerName, addr: SocketAddr, view: MeshView<'_>) -> bool {
        // The messages of an introduction travel through the mesh.
        if !view.snapshot.graph().is_reachable(peer) {
            return false;
        }
        // Nothing is known about NATs or firewalls at an address that only the peer itself has reported.
        let seen = view.snapshot.addresses(peer).unwrap_or_default();
        needs_introduction(view, peer, addr) || self.families.unseen(peer, seen).contains(&addr)
    }

    /// Returns whether the introduction of a peer waits until pods need the link. That is so in a large mesh,
    /// for a peer that is behind NAT or a firewall or links by TCP.
    fn waits_for_traffic(&self, peer: PeerName, view: MeshView<'_>) -> bool {
        let Some(saved) = view.peers.saved.get(peer) else { return false };
        is_hidden(saved.features) && self.sparse.applies_to(saved.features) && !self.sparse.is_in_demand(peer)
    }
}
