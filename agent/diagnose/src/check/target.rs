//! Finds in the agent's status the addresses between which `weave check` may send packets.
//!
//! The *ring* is the table that says which peer owns which addresses of the pod CIDR.

use std::net::{IpAddr, Ipv4Addr};

use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::status::{MethodStatus, Status};
use weave_proto::{Ipv6Range, PeerName};

/// A peer to test.
#[derive(Debug, Clone)]
pub(super) struct Target {
    pub(super) peer: PeerName,
    /// Its address in the overlay. `None` if this node does not know it, so it tests nothing.
    pub(super) address: Option<Ipv4Addr>,
    pub(super) path: Option<MethodStatus>,
}

impl Target {
    pub(super) fn must_encrypt(&self) -> bool {
        self.address.is_some() && self.path.as_ref().is_some_and(|path| path.encryption_required)
    }
}

/// Returns this node's IPv4 address in the overlay.
pub fn own_address(status: &Status) -> Result<Ipv4Addr, Failure> {
    if let Some(IpAddr::V4(address)) = status.node.address {
        return Ok(address);
    }
    let message = "its node has no address in the overlay yet: `weave status` on it says what it waits for";
    Err(Failure::new(FailureCode::NotReady, message))
}

pub(super) fn ipv6_range(status: &Status) -> Option<Ipv6Range> {
    status.node.ipv6_range?.try_into().ok()
}

pub(super) fn target(status: &Status, peer: PeerName) -> Target {
    let known = status.router.peers.iter().find(|known| known.name == peer);
    Target { peer, address: peer_address(status, peer), path: known.and_then(|known| known.method.clone()) }
}

/// Returns another peer's address in the overlay.
///
/// A member can write any address into its advertisement, also that of a service on this node. So the address
/// counts only if the ring says that the peer owns it.
pub(super) fn peer_address(status: &Status, peer: PeerName) -> Option<Ipv4Addr> {
    let known = status.router.peers.iter().find(|known| known.name == peer)?;
    address_if_owned_by(status, peer, known.overlay?)
}

/// Returns the address if it belongs to that other peer.
pub(super) fn address_if_owned_by(status: &Status, peer: PeerName, address: IpAddr) -> Option<Ipv4Addr> {
    let ipam = status.ipam.as_ref()?;
    let belongs_to_peer = ipam.range.contains(address)
        && ipam.entries.iter().any(|entry| entry.owner == peer && entry.span.contains(address));
    let is_on_this_node = peer == status.name
        || address.is_loopback()
        || status.node.address == Some(address)
        || ipam.allocations.iter().chain(&ipam.lost).any(|own| own.address == address);
    let IpAddr::V4(ipv4) = address else { return None };
    if belongs_to_peer && !is_on_this_node { Some(ipv4) } else { None }
}
