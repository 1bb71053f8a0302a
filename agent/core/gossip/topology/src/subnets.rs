//! Judges from two addresses how far apart their nodes are. No peer knows the real prefixes of another one.

use std::net::{IpAddr, SocketAddr};

use weave_proto::addr::IPV6_SITE_PREFIX;

/// The usual prefix length of a LAN.
const IPV4_PREFIX: u32 = 24;

pub(crate) const fn is_same_family(one: SocketAddr, other: SocketAddr) -> bool {
    one.is_ipv4() == other.is_ipv4()
}

pub(crate) fn is_same_subnet(one: SocketAddr, other: SocketAddr) -> bool {
    match (one.ip(), other.ip()) {
        (IpAddr::V4(one), IpAddr::V4(other)) => {
            (one.to_bits() ^ other.to_bits()).leading_zeros() >= IPV4_PREFIX
        }
        (IpAddr::V6(one), IpAddr::V6(other)) => {
            (one.to_bits() ^ other.to_bits()).leading_zeros() >= u32::from(IPV6_SITE_PREFIX)
        }
        _ => false,
    }
}
