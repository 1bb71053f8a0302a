//! Divides all addresses into ranges that the policies treat alike. A range ends where a family ends, or where
//! an `ipBlock` or one of its exceptions begins or ends.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use weave_proto::addr::{address_at, position};

use crate::model::{ClusterState, Direction, IpBlock, Peer};

/// Returns the ranges for the rules of one direction, in ascending order.
pub(super) fn address_ranges(cluster: &ClusterState, direction: Direction) -> Vec<RangeInclusive<IpAddr>> {
    let mut starts = range_starts(cluster, direction).into_iter().peekable();
    let mut ranges = Vec::new();
    while let Some(first) = starts.next() {
        let last = match starts.peek() {
            Some(&next) if next.is_ipv4() == first.is_ipv4() => previous(next),
            Some(_) | None => last_of_family(first),
        };
        ranges.push(first..=last);
    }
    ranges
}

/// Returns the first address of each range. There are IPv6 ranges only if a pod or a rule has IPv6.
pub(super) fn range_starts(cluster: &ClusterState, direction: Direction) -> BTreeSet<IpAddr> {
    let rules = cluster.policies.values().flat_map(|policy| policy.rules(direction).unwrap_or_default());
    let mut has_ipv6 = cluster.pods.values().any(|pod| pod.addresses.iter().any(IpAddr::is_ipv6));
    let mut starts = BTreeSet::from([Ipv4Addr::UNSPECIFIED.into()]);
    for peer in rules.flat_map(|rule| rule.peers.iter().flatten()) {
        let Peer::Block(block) = peer else { continue };
        has_ipv6 |= block.cidr.is_ipv6();
        starts.extend(block_borders(block));
    }
    if has_ipv6 {
        starts.insert(Ipv6Addr::UNSPECIFIED.into());
    }
    starts
}

/// Returns each address that is in the block while its predecessor is not, or the other way round.
fn block_borders(block: &IpBlock) -> Vec<IpAddr> {
    let mut borders = Vec::new();
    for network in block.except.iter().chain([&block.cidr]) {
        let first = network.network();
        if !first.is_unspecified() {
            borders.push(first);
        }
        let last = network.broadcast();
        if last != last_of_family(last) {
            borders.push(next(last));
        }
    }

    // There is no border where two exceptions touch, or where one contains another.
    borders.retain(|&start| block.contains(Some(start)) != block.contains(Some(previous(start))));
    borders
}

/// Returns the address before `address`, which must not be the first of its family.
fn previous(address: IpAddr) -> IpAddr {
    address_at(position(address) - 1, address)
}

/// Returns the address after `address`, which must not be the last of its family.
fn next(address: IpAddr) -> IpAddr {
    address_at(position(address) + 1, address)
}

const fn last_of_family(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::BROADCAST),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from_bits(u128::MAX)),
    }
}
