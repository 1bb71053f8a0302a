//! Blocks of addresses, as routing rules name them.

use std::net::IpAddr;

use weave_proto::addr::position;
use weave_proto::{AddressRange, Cidr};

pub(super) const fn prefix(block: Cidr) -> (IpAddr, u8) {
    (block.first(), block.prefix())
}

/// Names a block by its last address, which matches the same packets. A deletion takes the first rule that has the given
/// attributes, whatever else it has. So deleting `to POD_CIDR lookup main` could otherwise take an exit node's rule of that priority.
pub(super) fn destination(block: Cidr) -> (IpAddr, u8) {
    (block.last(), block.prefix())
}

/// Joins adjacent blocks of one family, because the kernel tries the rules for IPv6 one by one. `sorted` must not overlap.
pub(super) fn merged(sorted: impl Iterator<Item = Cidr>) -> Vec<Cidr> {
    let mut runs: Vec<(IpAddr, IpAddr)> = Vec::new();
    for block in sorted {
        match runs.last_mut() {
            Some((_, last)) if position(*last) + 1 == position(block.first()) => *last = block.last(),
            Some(_) | None => runs.push((block.first(), block.last())),
        }
    }
    runs.into_iter()
        .filter_map(|(first, last)| AddressRange::new(first, last))
        .flat_map(AddressRange::cidrs)
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn merged_blocks_cover_exactly_the_same_addresses(hosts in prop::collection::btree_set(0..64_u8, 0..64)) {
            let address = |host| IpAddr::from([10, 32, 0, host]);
            let blocks = merged(hosts.iter().map(|&host| Cidr::host(address(host))));
            for host in 0..=u8::MAX {
                prop_assert_eq!(blocks.iter().any(|block| block.contains(address(host))), hosts.contains(&host));
            }
        }
    }

    #[test]
    fn thousand_adjacent_pods_need_few_rules() {
        let first = u32::from_be_bytes([10, 32, 0, 2]);
        let pods = (first..first + 1000).map(|address| Cidr::host(address.to_be_bytes().into()));
        assert_eq!(merged(pods).len(), 14);
    }
}
