use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn network_and_broadcast_addresses_are_never_free() {
    let space = owning("10.0.0.0/30");

    assert_eq!(space.free_count(), 2);
    assert_eq!(space.next_free(start()), Some(addr("10.0.0.1")));
    for address in ["10.0.0.0", "10.0.0.3"].map(addr) {
        assert!(space.is_reserved(address));
        assert!(!space.is_available(address));
    }
}

#[test]
fn ipv6_range_reserves_only_the_anycast_address() {
    let space = owning("fd00::/126");

    assert_eq!(space.free_count(), 3);
    assert!(space.is_available(addr("fd00::3")));
}

#[test]
fn lowest_address_is_allocated_first() {
    let mut space = owning("10.0.0.0/24");

    let taken: Vec<IpAddr> = (0..3).map(|_| take_next(&mut space, start())).collect();

    assert_eq!(taken, ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map(addr));
}

#[test]
fn freed_address_is_not_used_while_others_are_free() {
    let mut space = owning("10.0.0.0/29");
    let first = take_next(&mut space, start());
    space.release(first, 1, start());

    let next: Vec<IpAddr> = (0..5).map(|_| take_next(&mut space, start() + 1000 * SECOND)).collect();

    assert!(!next.contains(&first));
    assert_eq!(space.next_free(start() + 1000 * SECOND), Some(first));
}

#[test]
fn address_that_was_freed_first_is_used_first() {
    let mut space = owning("10.0.0.0/29");
    let all: Vec<IpAddr> = (0..6).map(|_| take_next(&mut space, start())).collect();
    let freed = [all[4], all[1], all[3]];
    (1..).zip(freed).for_each(|(order, address)| {
        space.release(address, order, start());
    });

    let later = start() + QUARANTINE;
    assert_eq!([(); 3].map(|()| take_next(&mut space, later)), freed);
}

#[test]
fn last_free_address_stays_in_quarantine() {
    let mut space = owning("10.0.0.0/30");
    let all = [(); 2].map(|()| take_next(&mut space, start()));
    space.release(all[0], 1, start());

    assert_eq!(space.next_free(start() + QUARANTINE - SECOND), None);
    assert_eq!(space.next_quarantine_end(start()), Some(start() + QUARANTINE));
    assert_eq!(space.oldest_freed(), Some(all[0]), "it is available if there is no other");
    assert_eq!(space.next_free(start() + QUARANTINE), Some(all[0]));
}

#[test]
fn list_of_freed_addresses_drops_the_oldest_after_quarantine() {
    let mut space = owning("10.0.0.0/16");
    let all: Vec<IpAddr> = (0..MIN_FREED_HISTORY + 1).map(|_| take_next(&mut space, start())).collect();
    let later = start() + QUARANTINE;
    (1..).zip(&all).for_each(|(order, address)| {
        let now = if order <= MIN_FREED_HISTORY as u64 { start() } else { later };
        space.release(*address, order, now);
    });

    space.changes.retain(|change| matches!(change, StoreOp::DeleteFreed(_)));
    assert_eq!(space.changes, [StoreOp::DeleteFreed(all[0])]);
    assert_eq!(space.next_free(later), Some(all[0]), "a forgotten address counts as never used");
}

#[test]
fn spare_block_is_free_aligned_and_at_the_end() {
    let mut space = owning("10.0.0.0/24");
    (0..100).for_each(|_| {
        take_next(&mut space, start());
    });

    assert_eq!(space.spare_block(77, start()), Some("10.0.0.128/26".parse().unwrap()));
    assert_eq!(space.spare_block(1, start()).map(|block| block.len()), Some(1));
    assert_eq!(space.spare_block(0, start()), None);
}

#[test]
fn address_in_quarantine_is_not_donated() {
    let mut space = owning("10.0.0.0/30");
    let all = [(); 2].map(|()| take_next(&mut space, start()));
    space.release(all[1], 1, start());

    assert_eq!(space.spare_block(2, start()), None);
    assert_eq!(space.spare_block(2, start() + QUARANTINE), Some(Cidr::host(all[1])));
}

#[test]
fn freed_addresses_of_a_lost_range_are_forgotten() {
    let mut space = owning("10.0.0.0/24");
    let address = take_next(&mut space, start());
    space.release(address, 1, start());

    space.set_own(Vec::new());

    assert_eq!(space.changes.last(), Some(&StoreOp::DeleteFreed(address)));
    assert_eq!((space.owned_count(), space.free_count(), space.oldest_freed()), (0, 0, None));
}

proptest! {
    #[test]
    fn spare_block_contains_no_used_address(
        taken in prop::collection::btree_set(1_u8..255, 0..60),
        quarantined in prop::collection::btree_set(1_u8..255, 0..60),
        limit in 1_u128..300,
    ) {
        let mut space = owning("10.0.0.0/24");
        let addresses = |set: &BTreeSet<u8>| set.iter().map(|last| IpAddr::from([10, 0, 0, *last])).collect::<Vec<_>>();
        for address in addresses(&taken) {
            space.take(address);
        }
        for (order, address) in (1..).zip(addresses(&quarantined).into_iter().filter(|a| !contains(&taken, *a))) {
            space.take(address);
            space.release(address, order, start());
        }
        if let Some(block) = space.spare_block(limit, start()) {
            prop_assert!(block.len() <= limit);
            prop_assert!(addresses(&taken).iter().chain(&addresses(&quarantined)).all(|address| !block.contains(*address)));
            prop_assert!(!block.contains(addr("10.0.0.0")) && !block.contains(addr("10.0.0.255")));
        } else {
            prop_assert_eq!(taken.union(&quarantined).count(), 254);
        }
    }
}

fn contains(taken: &BTreeSet<u8>, address: IpAddr) -> bool {
    taken.iter().any(|last| IpAddr::from([10, 0, 0, *last]) == address)
}

fn take_next(space: &mut Space, now: Instant) -> IpAddr {
    let address = space.next_free(now).unwrap();
    space.take(address);
    address
}

/// Returns the space of a peer that owns the whole range.
fn owning(range: &str) -> Space {
    let range: Cidr = range.parse().unwrap();
    let mut space = Space::new(range);
    space.set_own(vec![AddressRange::from(range)]);
    space
}

#[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
fn start() -> Instant {
    static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    *START
}

fn addr(text: &str) -> IpAddr {
    text.parse().unwrap()
}
