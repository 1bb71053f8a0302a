//! Turns blocks, which are networks with exceptions, into the ranges of addresses that the kernel's sets take.
//!
//! A range is its first and its last address. Both families are computed as numbers of 128 bits.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnetwork::IpNetwork;
use weave_proto::addr::position;

use crate::model::IpBlock;
use crate::ruleset::Ipv6Ranges;

/// Returns the first and the last address of each IPv4 range of the blocks.
pub(super) fn ipv4_ranges(blocks: &BTreeSet<IpBlock>) -> BTreeSet<(Ipv4Addr, Ipv4Addr)> {
    let mut found = BTreeSet::new();
    for (first, last) in ranges(blocks, IpNetwork::is_ipv4) {
        if let Ok(first) = u32::try_from(first)
            && let Ok(last) = u32::try_from(last)
        {
            found.insert((first.into(), last.into()));
        }
    }
    found
}

/// Returns the first and the last address of each IPv6 range of the blocks.
pub(super) fn ipv6_ranges(blocks: &BTreeSet<IpBlock>) -> Ipv6Ranges {
    ranges(blocks, IpNetwork::is_ipv6).into_iter().map(|(first, last)| (first.into(), last.into())).collect()
}

/// Returns the addresses of the blocks of one family, as ranges that do not overlap.
fn ranges(blocks: &BTreeSet<IpBlock>, has_family: fn(&IpNetwork) -> bool) -> Vec<(u128, u128)> {
    let mut ranges: Vec<_> =
        blocks.iter().filter(|block| has_family(&block.cidr)).flat_map(block_ranges).collect();
    ranges.sort_unstable();
    ranges.dedup_by(|(next_first, next_last), (_, last)| {
        let overlaps = next_first <= last;
        if overlaps {
            *last = (*last).max(*next_last);
        }
        overlaps
    });
    ranges
}

/// Returns the parts of a block between its exceptions.
fn block_ranges(block: &IpBlock) -> Vec<(u128, u128)> {
    let bounds = |network: &IpNetwork| (position(network.network()), position(network.broadcast()));
    let (first, last) = bounds(&block.cidr);
    let of_family = block.except.iter().filter(|part| part.is_ipv4() == block.cidr.is_ipv4());
    let mut excepted: Vec<_> = of_family.map(bounds).collect();
    excepted.sort_unstable();

    let mut ranges = Vec::new();
    // The next address that may belong to the block. `None` after the last address of all.
    let mut next = Some(first);
    for (from, to) in excepted {
        let Some(start) = next else { break };
        if start < from && start <= last {
            ranges.push((start, last.min(from - 1)));
        }
        if start <= to {
            next = to.checked_add(1);
        }
    }
    if let Some(start) = next
        && start <= last
    {
        ranges.push((start, last));
    }
    ranges
}
