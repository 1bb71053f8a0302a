//! Checks how founders agree on the first split.

use std::num::NonZeroU16;
use std::time::Duration;

use proptest::prelude::*;
use weave_ipam::{Answer, Mode};

use crate::invariants::{agreed, all_get_addresses, always, heal, states};
use crate::transition::{Transition, cases, normal_events, short_partitions, with_replacements};
use crate::world::{MOSTLY_LOST, World};

const RANGE: &str = "10.32.0.0/22";

#[test]
fn founders_agree_when_the_last_one_has_started() {
    let mut world = founders(3, 3, 1);
    world.start(0);
    let early = world.allocate(0);
    world.pass(Duration::from_secs(3));
    world.start(1);
    world.pass(Duration::from_secs(3));
    world.start(2);
    world.pass(Duration::from_secs(3));

    assert!(matches!(world.replies[&early], Ok(Answer::Allocated { .. })), "{:?}", world.replies[&early]);
    agreed(&world);
}

#[test]
fn founder_lost_before_its_vote_is_replaced() {
    let mut world = founders(3, 3, 2);
    world.start(0);
    world.start(1);
    // The others lock on three founders, but the third crashes before it does the same.
    world.crash_after(2, 4);
    world.start(2);
    world.pass(Duration::from_millis(700));
    world.wipe(2);
    world.pass(Duration::from_secs(8));
    let new = world.add(mode(3));
    world.start(new);
    world.pass(Duration::from_secs(15));

    agreed(&world);
    all_get_addresses(&mut world);
}

#[test]
fn more_candidates_than_founders_create_one_universe() {
    for seed in 0..10 {
        let mut world = founders(7, 4, seed);
        (0..7).for_each(|index| {
            world.start(index);
            world.pass(Duration::from_millis(333));
        });
        world.pass(Duration::from_secs(10));
        agreed(&world);
        all_get_addresses(&mut world);
    }
}

#[test]
fn different_founder_counts_are_reported_and_prevent_a_universe() {
    let mut world = World::new(RANGE, 3);
    world.add(mode(2));
    world.add(mode(3));
    (0..2).for_each(|index| world.start(index));
    world.pass(Duration::from_secs(5));

    assert!(world.up().all(|(_, ipam)| ipam.universe_id().is_none()));
    assert!(states(&world).contains("expects 2 founders"), "{}", states(&world));
    assert!(states(&world).contains("expects 3"), "{}", states(&world));
}

#[test]
fn peer_without_founder_count_adopts_that_of_another() {
    let mut world = founders(1, 2, 4);
    world.add(Mode::Consensus { founders: None });
    (0..2).for_each(|index| world.start(index));
    world.pass(Duration::from_secs(5));

    agreed(&world);
    all_get_addresses(&mut world);
}

#[test]
fn observers_get_addresses_after_the_first_split() {
    let mut world = World::new(RANGE, 5);
    world.add(Mode::Observer);
    world.add(Mode::Observer);
    (0..2).for_each(|index| world.start(index));
    world.pass(Duration::from_secs(5));
    assert!(world.up().all(|(_, ipam)| ipam.universe_id().is_none()));
    let founder = world.add(mode(1));
    world.start(founder);
    world.pass(Duration::from_secs(5));

    agreed(&world);
    all_get_addresses(&mut world);
}

#[test]
fn seeds_agree_without_messages() {
    let mut world = World::new(RANGE, 6);
    (0..3).for_each(|_| {
        world.add(Mode::Observer);
    });
    let seeds = world.machines.iter().map(|machine| machine.name).collect();
    let seeds = Mode::Seed(seeds);
    world.machines.iter_mut().for_each(|machine| machine.set_mode(seeds.clone()));
    world.network.partition(vec![[0].into(), [1].into(), [2].into()]);
    (0..3).for_each(|index| world.start(index));
    let ids: std::collections::BTreeSet<_> = world.up().map(|(_, ipam)| ipam.universe_id()).collect();
    assert_eq!(ids.len(), 1);
    all_get_addresses(&mut world);
    heal(&mut world);
    agreed(&world);
}

#[test]
fn donation_at_the_end_of_healing_reaches_all_machines() {
    use Transition::{CrashAfter, Pass, Split, Start};
    let mut world = founders(5, 3, 18_141_271_246_131_157_037);
    world.network.conditions = MOSTLY_LOST;
    (0..5).for_each(|index| world.start(index));
    let events = [
        vec![Split(56), Pass(510), Pass(624), Pass(186), Split(194), Pass(6532), Pass(820), Pass(491)],
        vec![Split(30), Pass(218), Pass(154), Pass(573), Start(0), CrashAfter(0, 0)],
        vec![Split(0), Split(108), Start(0), Pass(840)],
    ];
    apply_all(&mut world, events.into_iter().flatten().collect(), &mode(3));
    heal(&mut world);
    agreed(&world);
}

proptest! {
    #![proptest_config(cases(96))]

    #[test]
    fn any_sequence_of_events_leads_to_one_universe(
        seed: u64,
        (count, expected) in prop_oneof![Just((3, 3)), Just((3, 2)), Just((5, 3)), Just((5, 5))],
        events in prop::collection::vec(normal_events(), 1..40),
    ) {
        let mut world = founders(count, expected, seed);
        apply_all(&mut world, events, &mode(expected));
        heal(&mut world);
        agreed(&world);
        all_get_addresses(&mut world);
    }

    #[test]
    fn electorates_with_a_common_member_never_both_decide(
        seed: u64,
        // Any two electorates share a member, because more than half of the machines are founders.
        (count, expected) in prop_oneof![Just((3, 2)), Just((4, 3)), Just((5, 3)), Just((7, 4))],
        events in prop::collection::vec(short_partitions(), 10..60),
    ) {
        let mut world = founders(count, expected, seed);
        world.network.conditions = MOSTLY_LOST;
        (0..count).for_each(|index| world.start(index));
        apply_all(&mut world, events, &mode(expected));
        heal(&mut world);
        agreed(&world);
    }

    #[test]
    fn replaced_founders_do_not_vote_twice(
        seed: u64,
        expected in prop_oneof![Just(2_u16), Just(3), Just(5)],
        events in prop::collection::vec(with_replacements(), 1..40),
    ) {
        // There is at most one universe, because all machines are founders and one always keeps its disk.
        let mut world = founders(usize::from(expected), expected, seed);
        let mut left = expected;
        let events = events.into_iter().filter(|transition| {
            let replaces = matches!(transition, Transition::Replace(_));
            left = left.saturating_sub(u16::from(replaces));
            !replaces || left > 0
        }).collect();
        apply_all(&mut world, events, &mode(expected));
        heal(&mut world);
    }
}

fn apply_all(world: &mut World, events: Vec<Transition>, mode: &Mode) {
    for transition in events {
        transition.apply(world, mode);
        always(world);
    }
}

/// Returns a world with machines that are not started yet.
fn founders(count: usize, expected: u16, seed: u64) -> World {
    let mut world = World::new(RANGE, seed);
    (0..count).for_each(|_| {
        world.add(mode(expected));
    });
    world
}

fn mode(expected: u16) -> Mode {
    Mode::Consensus { founders: NonZeroU16::new(expected) }
}
