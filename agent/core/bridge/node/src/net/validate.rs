//! Checks the parts of a [`NodeSpec`] before they reach the kernel.
//!
//! An error in the node's own part stops all changes. One in a peer or a pod leaves out only that peer or pod.

use std::net::IpAddr;

use weave_kernel::names::TUN;
use weave_proto::local::cni::PodPort;
use weave_proto::{Cidr, PeerName};

use super::error::NetError;
use crate::spec::{NodeSpec, PeerSpec};

/// The packet size that every IPv4 host must accept (RFC 791).
pub(crate) const MIN_MTU: u32 = 576;
/// Largest packet that an IP header can describe.
pub(crate) const MAX_MTU: u32 = 65_535;
/// Longest name of an interface (`IFNAMSIZ` without the final zero).
const MAX_NAME_LEN: usize = 15;

/// Why the node's own part of a spec is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidNode {
    #[error("the range {0} is IPv6, but the peers share only IPv4 ranges")]
    Ipv6Range(Cidr),
    #[error("the MTU {0} is not between {min} and {max}", min = MIN_MTU, max = MAX_MTU)]
    Mtu(u32),
    #[error("this node's address {address} is not in the range {mesh_range}")]
    Address { address: IpAddr, mesh_range: Cidr },
    #[error("this node's range {range} is not part of the range {mesh_range}")]
    OwnRange { range: Cidr, mesh_range: Cidr },
}

impl From<InvalidNode> for NetError {
    fn from(error: InvalidNode) -> Self {
        Self::NotApplied(error.to_string())
    }
}

/// Why a peer cannot be reached.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidPeer {
    #[error("another peer has this node's own name {0}")]
    OwnName(PeerName),
    #[error("peer {peer} announces the invalid overlay address {overlay}")]
    Overlay { peer: PeerName, overlay: IpAddr },
    #[error("peer {peer} announces the range {range}, which is not part of {mesh_range}")]
    Range { peer: PeerName, range: Cidr, mesh_range: Cidr },
    #[error("peer {peer} has the invalid underlay address {underlay}")]
    Underlay { peer: PeerName, underlay: IpAddr },
    #[error("peer {0} has no underlay address")]
    NoUnderlay(PeerName),
    #[error("peer {0} needs the device {tun}, which this node does not have", tun = TUN)]
    NoTun(PeerName),
}

/// Why a pod cannot be attached.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidPod {
    #[error(
        "the pod at {port} has the address {address}, which is not an IPv4 unicast address: correct the range of the IPAM \
         plugin that assigned it"
    )]
    Address { port: String, address: IpAddr },
    #[error(
        "{port:?} is not a valid name for a pod's host interface: it must start with \
         {prefix} and have at most {max} characters",
        max = MAX_NAME_LEN
    )]
    PortName { port: String, prefix: &'static str },
}

impl From<InvalidPod> for NetError {
    fn from(error: InvalidPod) -> Self {
        Self::NotApplied(error.to_string())
    }
}

/// Checks the node's own part of the spec.
pub(super) fn check_node(spec: &NodeSpec) -> Result<(), InvalidNode> {
    let mesh_range = spec.mesh_range;
    if mesh_range.first().is_ipv6() {
        return Err(InvalidNode::Ipv6Range(mesh_range));
    }
    if !(MIN_MTU..=MAX_MTU).contains(&spec.mtu) {
        return Err(InvalidNode::Mtu(spec.mtu));
    }
    if let Some(address) = spec.address.filter(|&address| !mesh_range.contains(address)) {
        return Err(InvalidNode::Address { address, mesh_range });
    }
    if let Some(&range) = spec.own_ranges.iter().find(|&&range| !is_subrange(mesh_range, range)) {
        return Err(InvalidNode::OwnRange { range, mesh_range });
    }
    Ok(())
}

/// Checks a peer. Most of these values come from the peer itself, so a wrong value must affect only that peer.
pub(super) fn check_peer(spec: &NodeSpec, peer: &PeerSpec) -> Result<(), InvalidPeer> {
    let &PeerSpec { peer, underlay, overlay, ref ranges, uses_tun, .. } = peer;
    let mesh_range = spec.mesh_range;
    if peer == spec.name {
        return Err(InvalidPeer::OwnName(peer));
    }
    if !mesh_range.contains(overlay) || Some(overlay) == spec.address {
        return Err(InvalidPeer::Overlay { peer, overlay });
    }
    if let Some(&range) = ranges.iter().find(|&&range| !is_subrange(mesh_range, range)) {
        return Err(InvalidPeer::Range { peer, range, mesh_range });
    }
    if let Some(underlay) = underlay.filter(|&address| !is_valid_underlay(spec, address)) {
        return Err(InvalidPeer::Underlay { peer, underlay });
    }
    if underlay.is_none() && !uses_tun {
        return Err(InvalidPeer::NoUnderlay(peer));
    }
    if uses_tun && !spec.has_tun {
        return Err(InvalidPeer::NoTun(peer));
    }
    Ok(())
}

/// Checks a pod's address, and the name of its host interface.
pub(super) fn check_pod(spec: &NodeSpec, pod: &PodPort) -> Result<(), InvalidPod> {
    if is_external_pod(spec.mesh_range, pod) && !is_host_address(pod.address) {
        return Err(InvalidPod::Address { port: pod.host_interface.clone(), address: pod.address });
    }
    check_port_name(spec.options.names.port_prefix, &pod.host_interface)
}

/// Checks the name of a pod's host interface. The firewall recognises pods' ports by their names' prefix.
pub(super) fn check_port_name(prefix: &'static str, name: &str) -> Result<(), InvalidPod> {
    let extends_prefix = name.starts_with(prefix) && name.len() > prefix.len();
    let is_printable =
        name.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'/' | b':' | b'"' | b'\\'));
    if extends_prefix && name.len() <= MAX_NAME_LEN && is_printable {
        Ok(())
    } else {
        Err(InvalidPod::PortName { port: name.to_owned(), prefix })
    }
}

/// Returns whether an address is a unicast address outside the overlay. With one inside, a pod could pose as
/// a peer.
pub(super) fn is_valid_underlay(spec: &NodeSpec, address: IpAddr) -> bool {
    let is_overlay = spec.mesh_range.contains(address)
        || spec.options.ipv6.is_some_and(|range| range.cidr().contains(address));
    !address.is_unspecified() && !address.is_multicast() && !is_overlay
}

/// Returns whether another IPAM plugin assigned the pod's address, from outside the mesh's range.
pub(super) fn is_external_pod(mesh_range: Cidr, pod: &PodPort) -> bool {
    !mesh_range.contains(pod.address)
}

/// Returns whether an address is an IPv4 unicast address that a host can have.
fn is_host_address(address: IpAddr) -> bool {
    let IpAddr::V4(v4) = address else { return false };
    !(v4.is_unspecified() || v4.is_multicast() || v4.is_loopback() || v4.is_broadcast())
}

fn is_subrange(mesh_range: Cidr, range: Cidr) -> bool {
    mesh_range.contains(range.first()) && mesh_range.contains(range.last())
}
