//! Holds back the new addresses of a machine outside a Kubernetes cluster, until the cluster has saved them
//! (docs/adr/0030).
//!
//! Until then, only the running agents know that the machine owns them. If all Nodes are lost, their
//! successors give the same addresses to pods. So the machine owns *unsaved* addresses in the ring, but gives
//! them neither to a container nor to another peer.

use std::time::Instant;

use weave_proto::AddressRange;
use weave_proto::addr::{address_at, position};

use super::Ipam;
use crate::api::{Notice, Output, Restored};

impl Ipam {
    /// Returns the addresses that this peer owns, but must not use yet.
    pub fn unsaved(&self) -> &[AddressRange] {
        &self.unsaved
    }

    /// Handles the confirmation that the cluster has saved these addresses as this peer's.
    pub fn handle_saved(&mut self, saved: AddressRange, now: Instant) {
        self.set_unsaved(without(&self.unsaved, &[saved]));
        self.apply_usable_ranges(now);
        self.process(now);
    }

    /// Passes the ring's ranges for this peer to the allocations. What an outside machine has gained is
    /// unsaved.
    pub(super) fn update_own_ranges(&mut self, now: Instant) {
        let unsaved = if self.outside.contains(&self.config.me) {
            without(&self.own_ranges(), &self.allocations.space.own)
        } else {
            Vec::new()
        };
        self.set_unsaved(unsaved);
        self.apply_usable_ranges(now);
    }

    fn set_unsaved(&mut self, unsaved: Vec<AddressRange>) {
        if unsaved != self.unsaved {
            self.effects_mut().unsaved_changed = true;
            self.unsaved = unsaved;
        }
    }

    /// Passes the usable ranges to the allocations, and reports the allocations outside them as lost.
    fn apply_usable_ranges(&mut self, now: Instant) {
        let own = self.usable_ranges();
        if own == self.allocations.space.own {
            return;
        }
        if own.iter().map(|span| span.len()).sum::<u128>() > self.allocations.space.owned_count() {
            self.space_requester.on_gain();
        }

        // This output precedes the `Persist` that deletes the allocations. So a crash between the two cannot
        // hide a lost one.
        let lost = self.allocations.set_own(own.clone(), now);
        if !lost.is_empty() {
            self.outputs.push_back(Output::Lost(lost));
        }
        self.effects_mut().notify(Notice::OwnRanges(own));
    }

    /// Returns the ranges that this peer may allocate from.
    pub(super) fn usable_ranges(&self) -> Vec<AddressRange> {
        without(&self.own_ranges(), &self.unsaved)
    }
}

/// Returns the stored unsaved ranges that have no allocation. A store that 0.1.0 has written after a rollback
/// can have allocations in them. Such a range must stay usable for its containers.
pub(super) fn restore(stored: &Restored) -> Vec<AddressRange> {
    let mut unsaved = stored.unsaved.clone();
    unsaved.retain(|range| !stored.allocations.iter().any(|allocation| range.contains(allocation.address)));
    unsaved
}

/// Returns the parts of `ranges` that are in none of the `holes`.
fn without(ranges: &[AddressRange], holes: &[AddressRange]) -> Vec<AddressRange> {
    let mut rest = ranges.to_vec();
    for &hole in holes {
        rest = rest.into_iter().flat_map(|range| parts_around(range, hole)).collect();
    }
    rest
}

/// Returns the parts of `range` before and after `hole`.
fn parts_around(range: AddressRange, hole: AddressRange) -> Vec<AddressRange> {
    let first = range.first();
    let last = range.last();
    if hole.last() < first || last < hole.first() {
        return vec![range];
    }

    let mut parts = Vec::new();
    if first < hole.first() {
        let before_hole = address_at(position(hole.first()) - 1, first);
        parts.extend(AddressRange::new(first, before_hole));
    }
    if hole.last() < last {
        let after_hole = address_at(position(hole.last()) + 1, first);
        parts.extend(AddressRange::new(after_hole, last));
    }
    parts
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn range() -> impl Strategy<Value = AddressRange> {
        let address = |number: u8| IpAddr::from([0, 0, 0, number]);
        (0..16_u8, 0..8_u8)
            .prop_map(move |(first, more)| AddressRange::new(address(first), address(first + more)).unwrap())
    }

    proptest! {
        #[test]
        fn difference_has_exactly_the_addresses_outside_the_holes(ranges in vec(range(), 0..3), holes in vec(range(), 0..4)) {
            let rest = without(&ranges, &holes);
            for number in 0..24 {
                let is_in = |list: &[AddressRange]| list.iter().any(|it| it.contains([0, 0, 0, number].into()));
                prop_assert_eq!(is_in(&rest), is_in(&ranges) && !is_in(&holes));
            }
        }
    }
}
