//! The two *ends* of `weave trace`, its source and its destination. Each has an address, and a node unless it is
//! outside the mesh.

use std::net::IpAddr;

use weave_proto::PeerName;
use weave_proto::local::status::Status;
use weave_status::containers;
use weave_status::peers::host_names;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TraceEnd {
    /// The name of the pod or container, if known, and otherwise the address.
    pub(super) name: String,
    pub(super) address: IpAddr,
    pub(super) kind: EndKind,
}

impl TraceEnd {
    /// Returns the peer of its node. `None` for addresses outside the mesh.
    pub(super) const fn peer(&self) -> Option<PeerName> {
        match &self.kind {
            EndKind::Pod(node) | EndKind::Node(node) => Some(node.peer),
            EndKind::Outside => None,
        }
    }

    /// Returns what a text calls the place of this end: the host name of its node, if it has one.
    pub(super) fn place(&self) -> &str {
        match &self.kind {
            EndKind::Pod(node) | EndKind::Node(node) => &node.host_name,
            EndKind::Outside => &self.name,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum EndKind {
    /// A pod or another container, with the node on which it runs.
    Pod(MeshNode),
    /// A node, by its address in the overlay.
    Node(MeshNode),
    /// Something outside the mesh, or a Service.
    Outside,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MeshNode {
    pub(super) peer: PeerName,
    pub(super) host_name: String,
}

impl MeshNode {
    pub(super) fn of(status: &Status, peer: PeerName) -> Self {
        Self { peer, host_name: host_name(status, peer) }
    }
}

/// Returns the end with this address: a node if it is a node's address in the overlay, a pod if a peer owns
/// it, or else outside.
pub(super) fn with_address(status: &Status, address: IpAddr) -> TraceEnd {
    // The status identifies nodes and pods by their IPv4 addresses.
    let ipv4 = status.node.to_ipv4(address);
    let mut allocations = status.ipam.iter().flat_map(|ipam| &ipam.allocations);
    let own_pod = allocations.find(|allocation| allocation.address == ipv4).map(containers::display_name);
    let name = own_pod.unwrap_or_else(|| address.to_string());
    if let Some(peer) = node_at(status, ipv4) {
        let node = MeshNode::of(status, peer);
        TraceEnd { name: node.host_name.clone(), address, kind: EndKind::Node(node) }
    } else if let Some(peer) = owner_of(status, ipv4) {
        TraceEnd { name, address, kind: EndKind::Pod(MeshNode::of(status, peer)) }
    } else {
        TraceEnd { name, address, kind: EndKind::Outside }
    }
}

/// Returns the peer whose node has this address in the overlay.
fn node_at(status: &Status, address: IpAddr) -> Option<PeerName> {
    if status.node.address == Some(address) {
        return Some(status.name);
    }
    let mut others = status.router.peers.iter().filter(|peer| peer.name != status.name);
    others.find(|peer| peer.overlay == Some(address)).map(|peer| peer.name)
}

fn owner_of(status: &Status, address: IpAddr) -> Option<PeerName> {
    let ipam = status.ipam.as_ref().filter(|ipam| ipam.range.contains(address))?;
    ipam.entries.iter().find(|entry| entry.span.contains(address)).map(|entry| entry.owner)
}

/// Returns the IPv4 address of a node in the overlay.
pub(super) fn overlay_address(status: &Status, peer: PeerName) -> Option<IpAddr> {
    if peer == status.name {
        status.node.address
    } else {
        status.router.peers.iter().find(|known| known.name == peer)?.overlay
    }
}

pub(super) fn host_name(status: &Status, peer: PeerName) -> String {
    host_names(status).remove(&peer).unwrap_or_else(|| peer.to_string())
}
