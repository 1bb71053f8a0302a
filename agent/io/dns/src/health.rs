//! Leaves unhealthy replicas out of DNS responses.
//!
//! Only the responding node knows whether a name has a healthy replica for its client. So the names of an
//! unhealthy container stay in its node's listing, next to a *mark*: an entry without an address, which has
//! no effect on older agents. A *listing* is one peer's part of the directory of names.

use std::net::{IpAddr, Ipv4Addr};

use weave_proto::peer::directory::{Listing, NameEntry};

const MARK_SUFFIX: &str = ".unhealthy";

/// Returns the mark of the container with this address. A container's IPv6 address ends with its IPv4
/// address, so the last 32 bits identify it in both families.
pub(crate) fn mark(address: IpAddr) -> NameEntry {
    let bits = match address {
        IpAddr::V4(address) => address.to_bits(),
        IpAddr::V6(address) => address.to_bits() as u32,
    };
    NameEntry {
        name: format!("{bits:08x}{MARK_SUFFIX}"),
        address: Ipv4Addr::UNSPECIFIED.into(),
        container: String::new(),
    }
}

pub(crate) fn is_mark(entry: &NameEntry) -> bool {
    entry.address.is_unspecified() && entry.name.ends_with(MARK_SUFFIX)
}

/// Returns the healthy addresses, or all if none is healthy.
pub(crate) fn prefer_healthy(addresses: Vec<IpAddr>, listings: &[&Listing]) -> Vec<IpAddr> {
    if addresses.len() < 2 {
        return addresses;
    }
    let mut healthy = addresses.clone();
    healthy.retain(|&address| {
        let mark = mark(address);
        // The names of a listing are sorted.
        listings.iter().all(|listing| listing.entries.names.binary_search(&mark).is_err())
    });
    if healthy.is_empty() { addresses } else { healthy }
}
