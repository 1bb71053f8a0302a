//! What the overlay knows of peers, and the forwarding table that it builds from that.
//!
//! A *VTEP* is a node's end of the VXLAN tunnels. The *FDB* is the kernel's table that maps a VTEP's MAC
//! address to its underlay address. A *link* is a control connection between two peers. A mesh is *large* if
//! it has too many peers for a link between each pair.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_proto::local::status::Obstacle;
use weave_proto::peer::Features;
use weave_proto::{Cidr, PeerName};

use crate::{EncryptionMode, Path};

/// What the mesh knows of a peer, from its present link or from an earlier one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PeerInfo {
    /// What the peer's data plane supports.
    pub features: Features,
    /// The remote address of the present link, or of the last one.
    pub underlay: Option<IpAddr>,
    /// The address of the peer's bridge: the next hop of its routes.
    pub overlay: Option<IpAddr>,
    /// The addresses that the peer owns, ascending. Each new table shares them.
    pub ranges: Arc<[Cidr]>,
    /// Neighbours of this node that may relay to the peer, best first.
    pub relays: Vec<PeerName>,
    /// Whether the mesh is large, and the peer needs no link with every other one. Its first probe of
    /// `fastdp` then waits for traffic, or until the idle peers are probed one after the other.
    pub is_sparse: bool,
    /// Whether the mesh is large, and the peer has no link with this one. Once `fastdp` has replied, it is
    /// probed only with traffic. With encryption or an obstacle, it also has a session only with traffic.
    pub is_distant: bool,
    /// Whether the peer has a link with this one now.
    pub is_linked: bool,
    /// What is between the two nodes. With any obstacle, `fastdp` is unlikely to work.
    pub obstacle: Option<Obstacle>,
    /// Whether the internet is between the two nodes, although there may be no obstacle.
    pub is_in_other_network: bool,
}

impl PeerInfo {
    pub(crate) const fn encryption_mode(&self) -> EncryptionMode {
        if self.features.has(Features::ENCRYPT) {
            EncryptionMode::Always
        } else if self.features.has(Features::AUTO_ENCRYPT) {
            EncryptionMode::Auto
        } else {
            EncryptionMode::Never
        }
    }

    /// Returns whether the link uses TCP. The method `quic` then does too, and needs no underlay address.
    pub(crate) fn has_tcp_link(&self) -> bool {
        self.obstacle == Some(Obstacle::Tcp)
    }

    /// Returns the neighbours that may have to relay to the peer's pods.
    pub(crate) fn relays_to_pods(&self) -> &[PeerName] {
        if self.ranges.is_empty() { &[] } else { &self.relays }
    }
}

/// The last path to a peer. The agent stores it, and uses it after a restart until probes show otherwise.
///
/// The serialised names of the fields are those of the stored format, which must stay readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedPath {
    /// The peer.
    pub peer: PeerName,
    /// The selected path, if there was one.
    #[serde(rename = "way")]
    pub path: Option<Path>,
    /// The largest pod packet that fits the path.
    pub mtu: Option<u32>,
    /// Whether the peer had allowed unencrypted packets.
    #[serde(rename = "plain")]
    pub allows_plaintext: bool,
    /// Whether the peer had forbidden them. Neither is set if it had not reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub forbids_plaintext: bool,
    /// The source address of the peer's VXLAN packets, if it differs from the underlay address.
    #[serde(rename = "source", default)]
    pub vxlan_source: Option<IpAddr>,
}

/// How packets reach all peers that have a path. Lists are sorted by peer, and equal knowledge gives equal
/// tables.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ForwardingTable {
    /// One route per reachable peer.
    pub routes: Vec<PeerRoute>,
    /// All peers to which VXLAN may be sent, whether the route uses it or not.
    pub vteps: Vec<Vtep>,
    /// The source addresses from which the firewall accepts VXLAN packets.
    pub vxlan_from: BTreeSet<IpAddr>,
    /// Where this node, as a relay, forwards encrypted records. The first hop of each path is alive.
    pub relay_routes: Vec<RelayRoute>,
    /// Peers with which there should be a QUIC connection for packets.
    pub quic_requests: Vec<QuicRequest>,
    /// Peers that `fastdp` does not reach, across a NAT, the internet or a network without UDP. Their idle
    /// paths are rarely probed.
    pub remote_peers: BTreeSet<PeerName>,
    /// Whether the mesh is large, which shows in [`PeerInfo::is_sparse`] of any peer.
    pub is_large: bool,
    /// Whether the packets to the pods of any peer must be encrypted.
    pub needs_encryption: bool,
}

impl ForwardingTable {
    /// Returns whether the route to a peer [is on demand](PeerRoute::is_on_demand).
    pub fn is_on_demand(&self, peer: PeerName) -> bool {
        self.route(peer).is_some_and(|route| route.is_on_demand)
    }

    /// Returns the route to a peer.
    pub fn route(&self, peer: PeerName) -> Option<&PeerRoute> {
        let index = self.routes.binary_search_by_key(&peer, |route| route.peer).ok()?;
        self.routes.get(index)
    }
}

/// How one peer's pods are reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerRoute {
    /// The peer. Its name is also the MAC address of its VTEP.
    pub peer: PeerName,
    /// The selected path. Its method is the device of the kernel's routes.
    pub path: Path,
    /// The peer's underlay address. May be unknown for a peer behind a relay.
    pub underlay: Option<IpAddr>,
    /// The next hop of the kernel's routes.
    pub overlay: IpAddr,
    /// The destinations, ascending.
    pub ranges: Arc<[Cidr]>,
    /// The largest pod packet that fits the path. `None` if only the devices limit it.
    pub mtu: Option<u32>,
    /// Whether the peer gets a session only while it has traffic, as distant peers do. Packets that find no
    /// session wait for one, and are reported as traffic.
    pub is_on_demand: bool,
    /// Whether packets wait even if there is a session, because no path has replied yet.
    pub awaits_path: bool,
}

/// A peer to whose kernel VXLAN may be sent. It has a permanent neighbour and an FDB entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vtep {
    /// The peer. Its name is also the MAC address of its VTEP.
    pub peer: PeerName,
    /// The outer destination address.
    pub underlay: IpAddr,
    /// The address of the peer's bridge.
    pub overlay: IpAddr,
    /// Whether `underlay` is in [`ForwardingTable::vxlan_from`].
    pub is_accepted: bool,
}

/// Where this node forwards encrypted records of other peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayRoute {
    /// The records' destination.
    pub peer: PeerName,
    /// An encrypted path straight to the destination, or through the next relay.
    pub path: Path,
}

/// A peer with which there should be a QUIC connection for packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuicRequest {
    /// The peer.
    pub peer: PeerName,
    /// Whether to connect at once. Otherwise a better method may still become ready.
    pub immediate: bool,
}
