//! Answers the control plane's questions about peers, links, routes and targets.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::{Advertisement, Features, Hello};

use crate::links::Link;
use crate::{LinkId, PeerView, SavedPeer, Target, Topology};

impl Topology {
    /// Returns all peers of the mesh and this one, sorted by name. Peers that have been unreachable for a
    /// minute are left out.
    pub fn peers(&self) -> impl Iterator<Item = PeerView<'_>> {
        let mut peers: Vec<PeerView<'_>> = self.peers.active().collect();
        // A new neighbour is reachable before the graph has its link.
        for peer in &mut peers {
            peer.reachable = peer.reachable || self.links.to(peer.advertisement.name).is_some();
        }

        let own_position = peers.partition_point(|peer| peer.advertisement.name < self.me());
        peers.insert(own_position, self.view_of(self.own.advertisement()));
        peers.into_iter()
    }

    fn view_of<'a>(&self, advertisement: &'a Advertisement) -> PeerView<'a> {
        PeerView { advertisement, reachable: self.is_reachable(advertisement.name) }
    }

    /// Returns this peer's advertisement.
    pub const fn own_advertisement(&self) -> &Advertisement {
        self.own.advertisement()
    }

    /// Returns a peer of the mesh, or this one.
    pub fn peer(&self, name: PeerName) -> Option<PeerView<'_>> {
        if name == self.me() {
            return Some(self.view_of(self.own.advertisement()));
        }
        Some(self.view_of(self.peers.active_advertisement(name)?))
    }

    /// Returns what is stored about other peers, whether they are reachable or not.
    pub fn known_peers(&self) -> impl Iterator<Item = &SavedPeer> {
        self.peers.saved.iter()
    }

    /// Returns what is stored about a peer.
    pub fn known_peer(&self, name: PeerName) -> Option<&SavedPeer> {
        self.peers.saved.get(name)
    }

    /// Returns whether links lead to a peer, directly or through other peers.
    pub fn is_reachable(&self, peer: PeerName) -> bool {
        peer == self.me() || self.links.to(peer).is_some() || self.peers.is_reachable(peer)
    }

    /// Returns the link in use with a neighbour, and the neighbour's address.
    pub fn link_to(&self, peer: PeerName) -> Option<(LinkId, SocketAddr)> {
        self.links.to(peer).map(|link| (link.id, link.addr))
    }

    /// Returns the number of peers with a link, including links that the other end has not accepted yet.
    pub fn linked_peer_count(&self) -> usize {
        self.links.count()
    }

    /// Returns the peer at the other end of a link.
    pub fn peer_of(&self, link: LinkId) -> Option<PeerName> {
        self.links.by_id(link).map(Link::peer)
    }

    /// Returns the neighbour through which messages to a peer are sent. This is the peer itself if it is a
    /// neighbour.
    pub fn next_hop(&self, peer: PeerName) -> Option<PeerName> {
        self.link_towards(peer).map(Link::peer)
    }

    /// Returns the neighbours that may relay packets to a peer: those with a link to it, hubs first, or else
    /// the next hop. A *hub* is a neighbour that is one of the operator's targets, or that any peer can dial.
    pub fn relays(&self, peer: PeerName) -> Vec<PeerName> {
        let mut relays = self.snapshot.graph().relays(self.me(), peer, |relay| self.is_hub(relay));
        if relays.is_empty()
            && let Some(hop) = self.snapshot.graph().next_hop(peer)
            && hop.via != peer
        {
            relays.push(hop.via);
        }
        relays
    }

    /// Returns whether the mesh is too large for links between all peers.
    pub const fn is_large(&self) -> bool {
        self.connector.sparse().is_large()
    }

    /// Estimates how many peers a large mesh will have: one per address of a target. The allocator leaves
    /// addresses for those that have not joined. Returns 0 for a small mesh.
    pub const fn expected_peers(&self) -> usize {
        if self.is_large() { self.connector.sparse().target_count() } else { 0 }
    }

    /// Returns whether the mesh is large, and the peer needs no link with this one while VXLAN works.
    pub fn is_sparse(&self, peer: &SavedPeer) -> bool {
        self.connector.sparse().applies_to(peer.features)
    }

    /// Returns whether a peer is *distant*: the mesh is large, and the peer has no link with this one,
    /// because it needs none while VXLAN works.
    pub fn is_distant(&self, peer: &SavedPeer) -> bool {
        self.is_sparse(peer) && self.links.to(peer.name).is_none()
    }

    /// Returns the peers of the last [`Self::set_needed_links`].
    pub const fn needed_links(&self) -> &BTreeSet<PeerName> {
        self.connector.sparse().unreached_by_vxlan()
    }

    /// Returns the neighbours, and the links in use with them.
    pub fn links(&self) -> impl Iterator<Item = (PeerName, LinkId)> {
        self.links.in_use().map(|link| (link.peer(), link.id))
    }

    /// Returns this node's own addresses on its links, before any NAT.
    pub fn link_sources(&self) -> BTreeSet<IpAddr> {
        self.links.in_use().filter_map(|link| Some(link.local?.ip().to_canonical())).collect()
    }

    /// Returns the operator's targets.
    pub fn targets(&self) -> Vec<Target> {
        self.connector.targets()
    }

    /// Returns the addresses of the TCP targets. For a name, that is the UDP address of its peer with the
    /// target's port. A name whose peer is not known yet is left out.
    pub fn tcp_targets(&self) -> BTreeSet<SocketAddr> {
        self.connector
            .tcp()
            .iter()
            .filter_map(|(target, state)| self.tcp_address(target, state.peer))
            .collect()
    }

    fn tcp_address(&self, target: &Target, peer: Option<PeerName>) -> Option<SocketAddr> {
        if let Some(addr) = target.socket_addr() {
            return Some(addr);
        }
        let underlay = self.known_peer(peer?)?.underlay?;
        Some(SocketAddr::new(underlay.ip(), target.port()?))
    }

    /// Returns the address at which this node reaches another peer. `None` if it is unknown, or may lead to
    /// other machines too: it belongs to a NAT, or is a private address of another site.
    pub fn untranslated_address(&self, peer: PeerName) -> Option<IpAddr> {
        let saved = self.known_peer(peer)?;
        if !saved.features.has(Features::BEHIND_NAT) {
            return Some(saved.underlay?.ip());
        }
        let linked = self.links.to(peer)?.udp_addr()?;
        if Some(linked) == self.peers.local_address(peer) { Some(linked.ip()) } else { None }
    }

    /// Returns a text for the operator if another running agent has this peer's identity. Then this peer must
    /// not give out addresses.
    pub fn duplicate_identity(&self, now: Instant) -> Option<&str> {
        self.conflicts.duplicate_text(now)
    }

    /// Returns the hello for new connections, without the nonce.
    pub const fn hello(&self) -> &Hello {
        &self.hello
    }
}
