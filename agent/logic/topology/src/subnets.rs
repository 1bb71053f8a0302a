//! Judges from two addresses how far apart their nodes are. No peer knows the real prefixes of another one.

use std::net::{IpAddr, SocketAddr};

/// The usual prefix length of a LAN.
const IPV4_PREFIX: u32 = 24;
/// The prefix length that providers usually give to one home, or to one network in a cloud.
const IPV6_PREFIX: u32 = 56;

pub(crate) const fn is_same_family(one: SocketAddr, other: SocketAddr) -> bool {
    one.is_ipv4() == other.is_ipv4()
}

pub(crate) fn is_same_subnet(one: SocketAddr, other: SocketAddr) -> bool {
    match (one.ip(), other.ip()) {
        (IpAddr::V4(one), IpAddr::V4(other)) => {
            (one.to_bits() ^ other.to_bits()).leading_zeros() >= IPV4_PREFIX
        }
        (IpAddr::V6(one), IpAddr::V6(other)) => {
            (one.to_bits() ^ other.to_bits()).leading_zeros() >= IPV6_PREFIX
        }
        _ => false,
    }
}

/// Returns whether an address is outside the ranges for private networks (RFC 1918, 4193 and 6598).
pub(crate) fn is_global(addr: SocketAddr) -> bool {
    match addr.ip() {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..=127, ..]);
            !(is_shared || ip.is_private() || ip.is_loopback() || ip.is_link_local())
        }
        IpAddr::V6(ip) => !(ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local()),
    }
}
