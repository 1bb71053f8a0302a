//! Computes which addresses may be dialled, and how urgent each one is.
//!
//! A *site* is a peer behind NAT or a firewall, or one that uses TCP. Such a peer is *hidden*. A *hub* is a
//! neighbour that sites can dial.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use weave_proto::PeerName;
use weave_proto::peer::{Features, is_large_mesh};

use super::{Connector, SECOND_DIALER_DELAY};
use crate::address_book::{AddressEntry, AddressSource, DialIntent, DialPriority};
use crate::demand::{LONG_REST, SHORT_REST, UNKNOWN_REST, is_hidden};
use crate::mesh_snapshot::MeshView;
use crate::subnets::is_same_family;
use crate::{Direction, SavedPeer};

/// The interval between the first attempts at several addresses of one peer. Usually the first address works.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(1);

/// An address at which a peer may be reached.
struct DiscoveredAddress {
    peer: PeerName,
    addr: SocketAddr,
    /// The delay of the first attempt.
    delay: Duration,
}

/// What an address leads to. It decides how long the address rests.
#[derive(Clone, Copy)]
enum Destination {
    /// No peer is known there, and the address is private.
    UnknownPrivate,
    /// No peer is known there, or nothing is stored about it.
    Unknown,
    /// A peer with no obstacle in between.
    Nearby,
    /// A peer behind an obstacle, with which pods need a link.
    InDemand,
    /// An unreachable peer behind an obstacle, which may be this peer's own.
    Unreachable { is_site: bool },
    /// A reachable peer behind an obstacle, with which pods need no link.
    Idle { is_private_address: bool },
}

type Intents = BTreeMap<SocketAddr, DialIntent>;

impl Connector {
    /// Computes which addresses may be dialled, and why.
    pub(super) fn dial_intents(&self, view: MeshView<'_>) -> Intents {
        let linked = view.links.addresses();
        let mut intents: Intents =
            linked.iter().map(|(&addr, &peer)| (addr, DialIntent::linked(peer))).collect();
        self.add_targets(&mut intents, &linked, view);
        self.add_discovered(&mut intents, &linked, view);

        let has_hub = view.links.in_use().any(|link| link.is_quiet && self.leads_to_target(link));
        for (&addr, intent) in &mut intents {
            intent.rest = self.rest(addr, intent, has_hub, view);
        }
        self.plan_second_family(&mut intents, view);
        intents
    }

    /// Adds the addresses of the operator's targets. `linked` are the addresses of the neighbours.
    fn add_targets(
        &self,
        intents: &mut Intents,
        linked: &BTreeMap<SocketAddr, PeerName>,
        view: MeshView<'_>,
    ) {
        let sampled = self.resolver.addresses().filter(|&addr| self.sparse.may_dial_target(addr));
        let exempt = self.exempt.iter().flat_map(|target| self.resolver.addresses_of(target));
        let hidden_peers = self.hidden_peers(view);

        for (addr, peer) in self.sparse.peers_at(sampled.chain(exempt), view) {
            let hidden_peer = hidden_peers.get(&addr).copied();
            let mut priority = self.dial_priority(addr, peer.or(hidden_peer), linked, view);
            if priority == DialPriority::Spare && self.needs_hub_at(addr, view) {
                priority = DialPriority::Optional;
            }
            let intent =
                DialIntent { source: AddressSource::Target, ..DialIntent::new(priority, hidden_peer) };
            intents.insert(addr, intent);
        }
    }

    /// Adds the addresses that other peers report, and the last known ones of lost peers.
    fn add_discovered(
        &self,
        intents: &mut Intents,
        linked: &BTreeMap<SocketAddr, PeerName>,
        view: MeshView<'_>,
    ) {
        // Other peers cannot know that this one has restarted, and its encrypted packets wait for the links.
        let is_returning = view.links.count() == 0 && !self.sparse.is_large();

        for DiscoveredAddress { peer, addr, delay: address_delay } in self.discovered(view) {
            let needs_introduction = self.must_introduce_before_dial(peer, addr, view);
            if needs_introduction && self.waits_for_traffic(peer, view) {
                continue;
            }

            let priority = self.dial_priority(addr, Some(peer), linked, view);
            let dialer_delay =
                if self.me > peer && !is_returning { SECOND_DIALER_DELAY } else { Duration::ZERO };
            let delay = address_delay + self.sparse.first_delay(priority, dialer_delay);

            // An address that is also a target keeps that intent, and only gets the peer.
            let new = DialIntent { delay, needs_introduction, ..DialIntent::new(priority, None) };
            let intent = intents.entry(addr).or_insert(new);
            intent.peer.get_or_insert(peer);
        }
    }

    /// Returns whether each dial of a discovered address follows an introduction. That needs a route to the
    /// peer. An address that no neighbour has seen always gets one, because any obstacle may be there.
    fn must_introduce_before_dial(&self, peer: PeerName, addr: SocketAddr, view: MeshView<'_>) -> bool {
        if !view.snapshot.graph().is_reachable(peer) {
            return false;
        }
        let seen = view.snapshot.addresses(peer).unwrap_or_default();
        needs_introduction(view, peer, addr) || self.families.unseen(peer, seen).contains(&addr)
    }

    /// Returns how much a link to `addr` is needed. `expected` is the peer to assume if none is known there.
    fn dial_priority(
        &self,
        addr: SocketAddr,
        expected: Option<PeerName>,
        linked: &BTreeMap<SocketAddr, PeerName>,
        view: MeshView<'_>,
    ) -> DialPriority {
        let peer = self.addresses.peer_at(addr).or(expected);
        if linked.contains_key(&addr) || peer.is_some_and(|peer| view.links.has_udp(peer)) {
            DialPriority::Unneeded
        } else if peer.is_some_and(|peer| view.links.has(peer)) {
            // A link by UDP would replace the one by TCP, so no limit applies.
            DialPriority::Required
        } else {
            self.sparse.priority(peer, view)
        }
    }

    /// Changes the intents for the targets in the family that no link with a hub uses (`families.rs`).
    fn plan_second_family(&self, intents: &mut Intents, view: MeshView<'_>) {
        let hubs: Vec<_> =
            view.links.in_use().filter(|link| !link.is_tcp() && self.leads_to_target(link)).collect();
        if !hubs.iter().any(|hub| hub.is_quiet) {
            return;
        }

        let linked = view.links.addresses();
        for (&addr, intent) in intents.iter_mut().filter(|(_, intent)| intent.is_target()) {
            let peer = self.addresses.peer_at(addr).or(intent.peer);
            let may_be_hub = peer.is_none_or(|peer| hubs.iter().any(|hub| hub.peer() == peer));
            if may_be_hub && !hubs.iter().any(|hub| is_same_family(hub.addr, addr)) {
                intent.source = AddressSource::SecondFamilyTarget;
                intent.rest = if self.lacks_busy_link(view) { None } else { Some(SHORT_REST) };
                if self.families.last_checked.is_none() && !linked.contains_key(&addr) {
                    intent.priority = DialPriority::Required;
                }
            }
        }
    }

    /// Returns whether a target is a hub, with which this peer needs a link also in a large mesh. One that
    /// has enough links is not asked again.
    fn needs_hub_at(&self, addr: SocketAddr, view: MeshView<'_>) -> bool {
        let has_refused = self.addresses.entry(addr).is_some_and(AddressEntry::is_peer_full);
        let is_site = self.is_hidden && view.links.in_use().any(|link| link.is_quiet);
        is_site && !is_large_mesh(self.sparse.targets) && !has_refused
    }

    /// Returns whether the introduction of a peer waits for traffic, because the mesh is large.
    fn waits_for_traffic(&self, peer: PeerName, view: MeshView<'_>) -> bool {
        let Some(saved) = view.peers.saved.get(peer) else { return false };
        is_hidden(saved.features) && self.sparse.applies_to(saved.features) && !self.sparse.is_in_demand(peer)
    }

    /// Returns how long an address rests after its first attempts. `None` if it must not rest.
    fn rest(
        &self,
        addr: SocketAddr,
        intent: &DialIntent,
        has_hub: bool,
        view: MeshView<'_>,
    ) -> Option<Duration> {
        match self.destination(addr, intent, view) {
            Destination::UnknownPrivate if self.is_hidden && has_hub => Some(UNKNOWN_REST),
            Destination::UnknownPrivate | Destination::Unknown => None,
            Destination::Nearby | Destination::InDemand => None,
            // A site that returns dials the hub. Without a hub, only the dials of both ends open their NATs.
            Destination::Unreachable { is_site: true } if has_hub && !intent.is_target() => Some(SHORT_REST),
            Destination::Unreachable { .. } => None,
            // Such a target is a hub, which may relay the traffic of any peer.
            Destination::Idle { is_private_address: false } if intent.is_target() => {
                if self.sparse.busy.is_empty() { Some(SHORT_REST) } else { None }
            }
            Destination::Idle { .. } => Some(LONG_REST),
        }
    }

    fn destination(&self, addr: SocketAddr, intent: &DialIntent, view: MeshView<'_>) -> Destination {
        let Some(peer) = intent.peer.or_else(|| self.addresses.peer_at(addr)) else {
            let is_private = matches!(addr, SocketAddr::V4(addr) if addr.ip().is_private());
            return if is_private { Destination::UnknownPrivate } else { Destination::Unknown };
        };
        let Some(saved) = view.peers.saved.get(peer) else { return Destination::Unknown };

        let is_site = is_hidden(saved.features);
        let are_both_public = !self.is_hidden && !is_site;
        if are_both_public || self.own_network.contains(&peer) {
            Destination::Nearby
        } else if self.sparse.is_in_demand(peer) {
            Destination::InDemand
        } else if !view.snapshot.graph().is_reachable(peer) {
            Destination::Unreachable { is_site }
        } else {
            Destination::Idle { is_private_address: is_site && view.peers.local_address(peer) == Some(addr) }
        }
    }

    /// Returns the peers whose targets may never answer, by the address of such a target. In Kubernetes, the
    /// private address of each Node is a target, also behind NAT. The UDP address of a peer that is reached
    /// by TCP is another case.
    fn hidden_peers(&self, view: MeshView<'_>) -> BTreeMap<SocketAddr, PeerName> {
        let mut hidden = BTreeMap::new();
        for peer in view.peers.saved.expected() {
            if is_hidden(peer.features)
                && view.snapshot.graph().is_reachable(peer.name)
                && let Some(local) = view.peers.local_address(peer.name)
            {
                hidden.insert(local, peer.name);
            }
        }

        for (target, state) in self.tcp.iter() {
            let Some(peer) = state.peer else { continue };
            for twin in self.resolver.addresses_at_host_of(target) {
                hidden.insert(twin, peer);
            }
        }
        hidden
    }

    /// Returns the possible addresses of peers without a link by UDP.
    fn discovered(&self, view: MeshView<'_>) -> Vec<DiscoveredAddress> {
        let mut found = Vec::new();
        if !self.discovery {
            return found;
        }

        let mut own = view.snapshot.read_addresses(self.me, view.peers);
        if let Some(addresses) = self.families.own {
            own.extend(addresses.both());
        }

        for saved in view.peers.saved.expected().filter(|peer| self.wants_udp_link(peer, view)) {
            let name = saved.name;
            let seen = view.snapshot.addresses(name).unwrap_or_default();
            let unseen = self.families.unseen(name, seen);
            let is_behind_same_nat =
                seen.iter().chain(&unseen).any(|addr| own.iter().any(|own| own.ip() == addr.ip()));
            let local = if is_behind_same_nat { view.peers.local_address(name) } else { None };
            for (&addr, position) in local.iter().chain(seen).chain(&unseen).zip(0..) {
                found.push(DiscoveredAddress { peer: name, addr, delay: ADDRESS_INTERVAL * position });
            }
        }

        for peer in view.peers.saved.lost().filter(|peer| self.wants_udp_link(peer, view)) {
            for addr in view.peers.saved.search_addresses(peer) {
                found.push(DiscoveredAddress { peer: peer.name, addr, delay: Duration::ZERO });
            }
        }
        found
    }

    /// Returns whether `peer` has no link by UDP, and may be dialled for one.
    fn wants_udp_link(&self, peer: &SavedPeer, view: MeshView<'_>) -> bool {
        peer.name != self.me
            && !view.links.has_udp(peer.name)
            && (view.links.has(peer.name) || self.sparse.may_dial(peer.name, peer.features))
    }
}

/// Returns whether packets to a reachable peer at `addr` must wait for an introduction
/// (`topology/introductions.rs`). That is so if the peer has a firewall, or sends from another address. An
/// introduction is harmless if the cause is no NAT, but a second address.
pub(crate) fn needs_introduction(view: MeshView<'_>, peer: PeerName, addr: SocketAddr) -> bool {
    // An introduction does not help with a peer that this one has dialled. If the link uses UDP, the NAT is
    // open already. If it uses TCP, that peer knows no UDP address of this one for which it could open its
    // NAT.
    let is_dialled = view.links.to(peer).is_some_and(|link| link.direction == Direction::Outbound);
    let is_translated = view.peers.local_address(peer).is_some_and(|local| local != addr);
    let has_firewall =
        view.peers.saved.get(peer).is_some_and(|saved| saved.features.has(Features::BEHIND_FIREWALL));
    (has_firewall || (addr.is_ipv4() && is_translated)) && !is_dialled
}
