//! Turns the ranges of a peer into the set elements by which the firewall checks the source of its packets.
//!
//! The mesh's range is divided into 256 *blocks* of equal size: a /12 has blocks of /20. The set `blocks` has the blocks that one
//! peer owns completely, so most packets need one lookup. The set `sources` has all addresses of each peer as networks, and
//! needs one lookup per prefix length.
//!
//! Only IPv4 ranges yield elements. [`Element::ipv6_twin`] derives those for IPv6 from them.

use std::net::{IpAddr, Ipv4Addr};

use weave_kernel::names::Mac;
use weave_proto::addr::position;
use weave_proto::{AddressRange, Cidr};

use super::elements::Element;

/// By how many bits the prefix of a block is longer than that of the mesh's range.
const BLOCK_BITS: u8 = 8;

/// Returns the prefix lengths of the networks in the set `sources`, in the order in which rules look them up.
///
/// The set is a hash table, because a set with ranges is slow to change: the kernel copies it for each change, and searches it
/// for each removal. A hash table needs one lookup per prefix length. Using only even lengths halves the lookups.
///
/// Networks smaller than a block come first, because the set `blocks` already matches the larger ones. For a /12, the order is
/// 22, 24, … 32, and then 12, 14, … 20.
pub(super) fn source_prefixes(mesh_range: Cidr) -> impl Iterator<Item = u8> {
    let block_prefix = (mesh_range.prefix() + BLOCK_BITS).min(32);
    let smaller_than_block = block_prefix + 1..=32;
    let others = mesh_range.prefix()..=block_prefix;
    smaller_than_block.chain(others).filter(|prefix| prefix.is_multiple_of(2))
}

/// Returns the elements for a network of a peer: itself, or its halves if its prefix length is odd.
pub(super) fn source_elements(mac: Mac, network: Cidr) -> Vec<Element> {
    let (IpAddr::V4(first), IpAddr::V4(last)) = (network.first(), network.last()) else { return Vec::new() };
    let hosts = host_mask(network.prefix().next_multiple_of(2));
    let network_around = |address| Element::Source { mac, first: address & !hosts, last: address | hosts };
    if network.prefix().is_multiple_of(2) {
        vec![network_around(first)]
    } else {
        vec![network_around(first), network_around(last)]
    }
}

/// Returns the mask for the bits of an address after a prefix: 0.0.15.255 for a /20.
pub(super) fn host_mask(prefix: u8) -> Ipv4Addr {
    u32::MAX.unbounded_shr(prefix.into()).into()
}

/// Returns the netmask of a block: 255.255.240.0 if the mesh's range is a /12.
pub(super) fn block_netmask(mesh_range: Cidr) -> Ipv4Addr {
    !host_mask(mesh_range.prefix() + BLOCK_BITS)
}

/// Returns the first addresses of all blocks that are completely in a range.
pub(super) fn whole_blocks(mesh_range: Cidr, range: AddressRange) -> Vec<Ipv4Addr> {
    let (IpAddr::V4(first), IpAddr::V4(last)) = (range.first(), range.last()) else { return Vec::new() };
    // With 64 bits, the end of the last block cannot overflow.
    let block_len = u64::from(host_mask(mesh_range.prefix() + BLOCK_BITS).to_bits()) + 1;
    let first_block = u64::from(first.to_bits()).div_ceil(block_len);
    let end_block = (u64::from(last.to_bits()) + 1) / block_len;
    (first_block..end_block).map(|block| Ipv4Addr::from_bits((block * block_len) as u32)).collect()
}

/// Merges overlapping and adjacent ranges, so that they need fewer elements.
pub(super) fn merged(mut ranges: Vec<AddressRange>) -> Vec<AddressRange> {
    ranges.sort_unstable();
    let mut merged: Vec<AddressRange> = Vec::new();
    for range in ranges {
        if let Some(previous) = merged.last_mut()
            && position(range.first()) <= position(previous.last()).saturating_add(1)
            && let Some(joined) = AddressRange::new(previous.first(), range.last().max(previous.last()))
        {
            *previous = joined;
        } else {
            merged.push(range);
        }
    }
    merged
}
