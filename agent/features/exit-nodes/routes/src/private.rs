//! The addresses that are no part of the public internet, and to which a default route therefore never leads.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use weave_proto::Cidr;

/// The ranges, apart from those of [`UNROUTED`](crate::UNROUTED).
pub static PRIVATE: LazyLock<Vec<Cidr>> = LazyLock::new(|| {
    let v4 = |a, b, c, d| IpAddr::V4(Ipv4Addr::new(a, b, c, d));
    let v6 = |a, b, c| IpAddr::V6(Ipv6Addr::new(a, b, c, 0, 0, 0, 0, 0));
    let ranges = [
        (v4(10, 0, 0, 0), 8),
        // Shared address space (RFC 6598), which clouds and VPNs also use.
        (v4(100, 64, 0, 0), 10),
        // Azure's platform services, which only a machine's own host answers.
        (v4(168, 63, 129, 16), 32),
        (v4(172, 16, 0, 0), 12),
        // IETF protocol assignments (RFC 6890).
        (v4(192, 0, 0, 0), 24),
        (v4(192, 168, 0, 0), 16),
        // Reserved (RFC 1112), and used privately in clouds.
        (v4(240, 0, 0, 0), 4),
        // NAT64 for local use (RFC 8215), which may lead to private IPv4 addresses.
        (v6(0x64, 0xff9b, 1), 48),
        (v6(0xfc00, 0, 0), 7),
        // Site-local (RFC 3879).
        (v6(0xfec0, 0, 0), 10),
    ];
    ranges.into_iter().filter_map(|(first, prefix)| Cidr::containing(first, prefix)).collect()
});

/// Returns whether all addresses of a network are in one of the ranges.
pub fn is_private(network: Cidr) -> bool {
    PRIVATE.iter().any(|range| range.includes(network))
}
