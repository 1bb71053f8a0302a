//! The state of this node for the kernel and the data plane.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use weave_paths::ForwardingTable;
use weave_proto::local::cni::PodPort;
use weave_proto::{Cidr, Ipv6Range, PeerKey, PeerName, PeerUid};

/// What the kernel of this node must be configured for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSnapshot {
    /// The range that the peers share.
    pub universe: Cidr,
    /// The IPv6 addresses that belong to `universe`. `None` without a prefix.
    pub ipv6: Option<Ipv6Range>,
    /// The IPv6 addresses of pods on the peers that have another prefix than this one.
    pub other_ipv6: BTreeSet<Cidr>,
    /// The node's own address, once it has one.
    pub address: Option<IpAddr>,
    /// The addresses that the operator has added to the node, in ascending order.
    pub extra_addresses: Vec<IpAddr>,
    /// The addresses that the operator has added to other nodes.
    pub peer_extra_addresses: BTreeSet<IpAddr>,
    /// The ranges that this peer owns, in aligned blocks and ascending order.
    pub own_ranges: Vec<Cidr>,
    /// The addresses at which other agents accept links by TCP, as far as this one knows them.
    pub tcp_listeners: BTreeSet<SocketAddr>,
    /// The routes to the other peers.
    pub table: Arc<ForwardingTable>,
    /// The ports of this node's pods that have an address of this peer. A change of only this list is not
    /// published.
    pub pods: Vec<PodPort>,
}

impl NodeSnapshot {
    /// Returns the forwarding table with the peers' ranges in both families.
    pub fn dual_stack_table(&self) -> Arc<ForwardingTable> {
        let mut table = Arc::clone(&self.table);
        let Some(ipv6) = self.ipv6 else { return table };
        for route in &mut Arc::make_mut(&mut table).routes {
            let ipv6_ranges = route.ranges.iter().filter_map(|&range| ipv6.part(range));
            route.ranges = route.ranges.iter().copied().chain(ipv6_ranges).collect();
        }
        table
    }
}

/// A reachable peer without a link to this one. Keys can be negotiated with it only through other peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnlinkedPeer {
    /// The peer.
    pub name: PeerName,
    /// The key in its advertisement.
    pub key: PeerKey,
    /// Its last known address, where the data plane may reach it directly.
    pub underlay: Option<IpAddr>,
    /// Whether records must not go to `underlay`. They would disturb the opening of the peer's NAT, which
    /// leads to a link.
    pub awaits_introduction: bool,
    /// The neighbours that can relay to it.
    pub relays: Vec<PeerName>,
    /// The peer's UID, which changes when its agent restarts. `None` unless the peer is *distant*: it needs
    /// no link with this one, because the mesh is large. A distant peer does not ask for keys unless it has
    /// traffic.
    pub distant_uid: Option<PeerUid>,
}
