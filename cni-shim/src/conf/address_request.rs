//! Parses the address that a runtime requests for a pod.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::split_prefix;

/// A pod's IPv6 address ends with its IPv4 address, so each request includes an IPv4 address.
pub(super) struct AddressRequest {
    pub(super) ipv4: Ipv4Addr,
    pub(super) ipv6: Option<Ipv6Addr>,
}

impl AddressRequest {
    /// Parses one address, or a matching IPv4 and IPv6 address with a comma between them.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let addresses: Vec<_> = text.split(',').map(parse_requested_address).collect::<Option<_>>()?;
        match addresses[..] {
            [IpAddr::V4(ipv4)] => Some(Self { ipv4, ipv6: None }),
            [IpAddr::V6(ipv6)] => Some(Self { ipv4: embedded_ipv4(ipv6), ipv6: Some(ipv6) }),
            [IpAddr::V4(ipv4), IpAddr::V6(ipv6)] | [IpAddr::V6(ipv6), IpAddr::V4(ipv4)] => {
                if embedded_ipv4(ipv6) == ipv4 { Some(Self { ipv4, ipv6: Some(ipv6) }) } else { None }
            }
            _ => None,
        }
    }
}

/// Parses an address with or without a prefix length.
fn parse_requested_address(text: &str) -> Option<IpAddr> {
    match split_prefix(text) {
        Some((address, _)) => Some(address),
        None => text.parse().ok(),
    }
}

/// Returns the IPv4 address with which an IPv6 address ends.
fn embedded_ipv4(ipv6: Ipv6Addr) -> Ipv4Addr {
    let [.., a, b, c, d] = ipv6.octets();
    Ipv4Addr::new(a, b, c, d)
}
