//! The two versions of IP, and their addresses as bytes.

use std::net::IpAddr;

use super::field::Field;
use crate::uapi::{NFPROTO_IPV4, NFPROTO_IPV6};

/// A version of IP. Rules that apply to both are written once, in a loop over the versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    /// IPv4.
    V4,
    /// IPv6.
    V6,
}

impl IpFamily {
    /// Returns the family of an address.
    pub const fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns IPv4, and then IPv6 if it is wanted.
    pub const fn enabled(has_ipv6: bool) -> &'static [Self] {
        if has_ipv6 { &[Self::V4, Self::V6] } else { &[Self::V4] }
    }

    /// Returns the kernel's number (`NFPROTO_…`, which equals `AF_…`).
    pub const fn number(self) -> u8 {
        match self {
            Self::V4 => NFPROTO_IPV4,
            Self::V6 => NFPROTO_IPV6,
        }
    }

    /// Returns the source address of a packet.
    pub const fn source(self) -> Field {
        match self {
            Self::V4 => Field::IPV4_SOURCE,
            Self::V6 => Field::IPV6_SOURCE,
        }
    }

    /// Returns the destination address of a packet.
    pub const fn destination(self) -> Field {
        match self {
            Self::V4 => Field::IPV4_DESTINATION,
            Self::V6 => Field::IPV6_DESTINATION,
        }
    }
}

/// Returns an address as packets and sets have it.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Reads what [`octets`] returns. `None` for other lengths.
pub fn address_from(octets: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()
}
