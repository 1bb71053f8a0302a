//! Decides which block of its free addresses a donor gives to a peer that asks for some.

use std::time::Instant;

use weave_proto::Cidr;
use weave_proto::addr::family_bits;
use weave_proto::peer::ipam::SpaceNeed;

use super::{BALANCED_RATIO, ENOUGH_FOR_PODS, HOST_BITS_FOR_PODS};
use crate::space::Space;

/// The reserves of all donors together are at most the range divided by this, so that a small range remains
/// usable.
const RESERVE_DIVISOR: u128 = 16;

/// The numbers that limit a donation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MeshCounts {
    /// The size of the range.
    pub(crate) addresses: u128,
    /// The number of owners in reach, with the donor.
    pub(crate) present: u128,
    /// The number of owners out of reach, without machines outside the cluster, which may be offline for
    /// weeks.
    pub(crate) absent: u128,
    /// The number of peers in reach, with the donor and those that own nothing. At least the expected number.
    pub(crate) peers: u128,
}

impl MeshCounts {
    /// Returns how many free addresses a donor keeps for its own pods. It keeps none while all owners are in
    /// reach, because it can get addresses back from them. Owners out of reach may be gone for good, with all
    /// that they got.
    pub(crate) fn reserve(self) -> u128 {
        if self.absent == 0 {
            return 0;
        }
        ENOUGH_FOR_PODS.min(self.addresses / (RESERVE_DIVISOR * self.present.max(1)))
    }

    /// Returns the most addresses that a donor with so many `free` ones gives at once.
    fn max_donation(self, free: u128) -> u128 {
        // A donor gives half of its free addresses, so it does not need addresses back soon. If at least half
        // of the owners are absent, nodes come and go without being removed. Then the donor gives a third or
        // less. A few absent owners change nothing, because small donations cut the ring into pieces that
        // never join again.
        let part = free.div_ceil(2 + self.absent / self.present.max(1));
        // With at most an equal share of the range for each, one donor can serve all new peers at once.
        let equal_share = self.addresses.div_ceil(self.peers.max(2));
        part.min(equal_share).min(free.saturating_sub(self.reserve()))
    }
}

/// Returns the block that the donor gives from its `space`, or `None` to deny.
pub(crate) fn block_to_donate(
    space: &Space,
    want: SpaceNeed,
    mesh: MeshCounts,
    now: Instant,
) -> Option<Cidr> {
    let limit = mesh.max_donation(space.free_count());
    match want {
        SpaceNeed::Share => space.spare_block(limit, now),
        SpaceNeed::Leftover if limit == 0 => None,
        SpaceNeed::Leftover => space.spare_block(limit, now).or_else(|| space.oldest_freed().map(Cidr::host)),
        SpaceNeed::Address(address) if space.is_available(address) => Some(Cidr::host(address)),
        SpaceNeed::Address(_) => None,
        SpaceNeed::Balance { owned: theirs } => {
            // Many peers ask one donor at once. Serving those that no longer need it would cut ever smaller
            // blocks.
            let is_balanced = space.owned_count() <= u128::from(theirs) * BALANCED_RATIO;
            let uses_over_half = space.taken_count() * 2 > space.owned_count();
            // As in `max_donation`: new nodes would vanish with their addresses, like the absent ones.
            let has_churn = mesh.absent >= mesh.present;
            if is_balanced || uses_over_half || has_churn {
                return None;
            }
            let half_the_difference = (space.owned_count() - u128::from(theirs)) / 2;
            space.spare_block(half_the_difference.min(limit), now)
        }
    }
}

/// Returns the part of `block` that a machine outside the cluster gets: at most the last [`ENOUGH_FOR_PODS`]
/// addresses. Nobody can use them while the machine is offline.
pub(crate) fn part_for_outside_machine(block: Cidr) -> Cidr {
    let prefix = family_bits(block.last()) - HOST_BITS_FOR_PODS;
    match Cidr::containing(block.last(), prefix) {
        Some(part) if part.len() < block.len() => part,
        Some(_) | None => block,
    }
}
