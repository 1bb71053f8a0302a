//! Adapts the blocks of policies to the table for multicast, where one group address reaches many pods.
//!
//! A *block* is a range of addresses in a rule, such as the `ipBlock` of a NetworkPolicy.

use std::net::IpAddr;

use weave_nftables::octets;
use weave_proto::Cidr;
use weave_proto::addr::{address_at, position};

/// Returns whether a Deny or Pass for this range of addresses must apply to every group. That is so if the
/// range overlaps `pods`, or reaches from unicast into multicast addresses, which [`clip_block`] cuts off.
pub(super) fn covers_groups(first: IpAddr, last: IpAddr, pods: Option<Cidr>) -> bool {
    let has_pods = pods.is_some_and(|pods| first <= pods.last() && pods.first() <= last);
    has_pods || reaches_into_groups(first, last)
}

/// Returns whether a range begins with unicast addresses, and has multicast ones too.
fn reaches_into_groups(first: IpAddr, last: IpAddr) -> bool {
    let groups = first_group(first);
    first < groups && groups <= last
}

/// Returns the first multicast address in the family of `address`.
fn first_group(address: IpAddr) -> IpAddr {
    if address.is_ipv4() { [224, 0, 0, 0].into() } else { [0xff00, 0, 0, 0, 0, 0, 0, 0].into() }
}

/// Returns the parts of a block that the table for multicast has, each as its first and last address.
///
/// A block such as "all but the cluster's networks" must not let a pod reach other pods by a group. So in the
/// table for multicast, a range that begins with unicast addresses ends before the first group. For example,
/// 128.0.0.0/1 ends at 223.255.255.255. Only the range of all addresses stays whole. A range with only some
/// pods also loses their broadcast address: see [`without_broadcast`].
pub(super) fn clip_block(first: IpAddr, mut last: IpAddr, pods: Cidr) -> Vec<(IpAddr, IpAddr)> {
    let has_all_addresses = first.is_unspecified() && octets(last).iter().all(|&byte| byte == u8::MAX);
    if reaches_into_groups(first, last) && !has_all_addresses {
        let groups = first_group(first);
        last = address_at(position(groups) - 1, groups);
    }
    without_broadcast(first, last, pods)
}

/// Cuts the broadcast address of `pods` out of a range that has only some pods, because that address reaches
/// all of them. A range that consists of only this address stays, because the rule names it explicitly.
fn without_broadcast(first: IpAddr, last: IpAddr, pods: Cidr) -> Vec<(IpAddr, IpAddr)> {
    let broadcast = pods.last();
    let has_only_some_pods = first > pods.first();
    let has_broadcast = (first..=last).contains(&broadcast);
    if !has_only_some_pods || !has_broadcast || first == last {
        return vec![(first, last)];
    }
    let mut parts = Vec::new();
    if first < broadcast {
        parts.push((first, address_at(position(broadcast) - 1, broadcast)));
    }
    if broadcast < last {
        parts.push((address_at(position(broadcast) + 1, broadcast), last));
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_block_of_all_addresses_reaches_into_groups() {
        let pods: Cidr = "10.32.0.0/12".parse().unwrap();
        let [zero, middle, last_unicast, last] =
            [[0_u8; 4], [128, 0, 0, 0], [223, 255, 255, 255], [255; 4]].map(IpAddr::from);
        assert_eq!(clip_block(middle, last, pods), [(middle, last_unicast)]);
        assert_eq!(clip_block(zero, last, pods), [(zero, last)]);
    }
}
