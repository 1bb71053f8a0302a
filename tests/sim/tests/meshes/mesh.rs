//! Simulates whole meshes with faults and crashes.
#![expect(clippy::expect_used, reason = "tests stop at the first error")]

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use weave_ipam::{Answer, Mode};
use weave_sim::world::NodeIndex;
use weave_sim::{Step, World, invariants};
use weave_simnet::seeds;

const SETTLE_TIME: Duration = Duration::from_secs(20);

fn started(count: usize, founders: u16, seed: u64) -> World {
    let mut world = World::with_founders(count, founders, seed);
    for node in 0..count {
        world.step(Step::Start(node));
    }
    world.step(Step::Wait(SETTLE_TIME));
    world
}

/// Returns the allocated addresses with their nodes.
fn allocated(world: &World) -> Vec<(NodeIndex, String)> {
    let answers = world.answers.iter().filter_map(|(at, _, result)| match result {
        Ok(Answer::Allocated { allocation, .. }) => Some((*at, allocation.address.to_string())),
        Ok(_) | Err(_) => None,
    });
    answers.collect()
}

fn owned(world: &World, node: NodeIndex) -> u128 {
    let control_plane = world.control_plane(node).expect("the agent runs");
    let ranges = control_plane.ipam().ranges();
    let me = control_plane.topology().peers_status()[0].name;
    ranges.get(&me).into_iter().flatten().map(|range| range.len()).sum()
}

#[test]
fn three_founders_get_equal_shares_and_allocate_addresses() {
    let mut world = started(3, 3, 1);
    invariants::rings_agree(&world);
    for node in 0..3 {
        let share = owned(&world, node);
        assert!((320..=352).contains(&share), "node{node} owns {share} of 1024");
        world.step(Step::Allocate(node, format!("c{node}")));
    }
    world.step(Step::Wait(Duration::from_secs(1)));
    assert_eq!(allocated(&world).len(), 3);
}

#[test]
fn no_address_is_allocated_before_all_founders_were_seen() {
    let mut world = World::with_founders(3, 3, 2);
    world.step(Step::Start(0));
    world.step(Step::Start(1));
    world.step(Step::Allocate(0, "early".to_owned()));
    world.step(Step::Wait(SETTLE_TIME));
    assert!(allocated(&world).is_empty());
    assert!(world.answers.iter().any(|(_, _, result)| result.is_err()), "the request has failed");
    world.step(Step::Start(2));
    world.step(Step::Wait(SETTLE_TIME));
    world.step(Step::Allocate(0, "later".to_owned()));
    world.step(Step::Wait(Duration::from_secs(1)));
    assert_eq!(allocated(&world).len(), 1);
}

#[test]
fn a_peer_without_targets_founds_alone_and_others_join() {
    let mut world = World::with_founders(1, 1, 3);
    for _ in 1..8 {
        let first = world.machine(0).addr.to_string().parse().expect("a target");
        world.add(Mode::Consensus { founders: None }, vec![first]);
    }
    for node in 0..8 {
        world.step(Step::Start(node));
        world.step(Step::Wait(SETTLE_TIME));
    }
    invariants::rings_agree(&world);
    let shares: Vec<u128> = (0..8).map(|node| owned(&world, node)).collect();
    let (least, most) = (shares.iter().min().expect("eight"), shares.iter().max().expect("eight"));
    assert!(
        *least > 0 && *most <= 2 * least,
        "after idle joins, a share is more than twice another: {shares:?}"
    );
}

#[test]
fn extreme_numbers_of_a_member_change_nothing_for_good() {
    for seed in 0..4 {
        let mut world = started(4, 3, seed);
        world.hostile = Some(3);
        for round in 0..6 {
            world.step(Step::Allocate(round % 4, format!("pod{round}")));
            world.step(Step::Wait(Duration::from_secs(10)));
        }
        world.step(Step::CrashAfter(3, 0));
        world.step(Step::Wait(SETTLE_TIME));
        let control_plane = |at| world.control_plane(at).expect("the agent runs").topology();
        for (about, at) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            let own = control_plane(about).own_advertisement();
            let known = control_plane(at).peer(own.name).map(|peer| peer.advertisement);
            assert_eq!(known, Some(own), "node{at} has another advertisement of node{about}");
        }
    }
}

#[test]
fn both_sides_of_a_partition_allocate_without_conflicts() {
    let mut world = started(5, 5, 4);
    let groups = vec![BTreeSet::from([0, 1]), BTreeSet::from([2, 3, 4])];
    world.step(Step::Partition(groups));
    for round in 0..30 {
        for node in 0..5 {
            world.step(Step::Allocate(node, format!("c{node}-{round}")));
        }
        world.step(Step::Wait(Duration::from_millis(300)));
    }
    assert_eq!(allocated(&world).len(), 150);
    world.step(Step::Heal);
    world.step(Step::Wait(Duration::from_secs(60)));
    invariants::rings_agree(&world);
    let addresses: BTreeSet<String> = allocated(&world).into_iter().map(|(_, address)| address).collect();
    assert_eq!(addresses.len(), 150, "an address was given out twice");
}

#[test]
fn the_others_take_over_the_range_of_a_removed_peer() {
    let mut world = started(4, 4, 5);
    world.step(Step::CrashAfter(3, 0));
    world.step(Step::Wait(Duration::from_secs(5)));
    world.step(Step::Remove(0, 3));
    world.step(Step::Remove(1, 3));
    world.step(Step::Wait(SETTLE_TIME));
    invariants::rings_agree(&world);
    let left: u128 = (0..3).map(|node| owned(&world, node)).sum();
    assert_eq!(left, 1024, "the removed peer still owns something");
    // It returns with its old disk, learns of its removal and becomes a new peer.
    let removed = world.name_of(3);
    world.step(Step::Start(3));
    world.step(Step::Wait(SETTLE_TIME));
    world.step(Step::Allocate(3, "new".to_owned()));
    world.step(Step::Wait(SETTLE_TIME));
    assert_ne!(world.name_of(3), removed);
    assert!(allocated(&world).iter().any(|(at, _)| *at == 3));
}

#[test]
fn a_founder_wiped_before_the_split_does_not_vote_twice() {
    let mut world = World::with_founders(3, 3, 6);
    world.step(Step::Start(0));
    world.step(Step::Start(1));
    world.step(Step::Wait(SETTLE_TIME));
    world.step(Step::Wipe(1));
    world.step(Step::Start(1));
    world.step(Step::Start(2));
    world.step(Step::Wait(Duration::from_secs(120)));
    for node in 0..3 {
        world.step(Step::Allocate(node, format!("c{node}")));
    }
    world.step(Step::Wait(SETTLE_TIME));
    invariants::rings_agree(&world);
    assert_eq!(allocated(&world).len(), 3, "{:?}", world.answers);
}

/// Simulates random events.
fn run_random_events(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let count = rng.random_range(2..=5);
    let mut world = World::with_founders(count, u16::try_from(count).expect("small"), seed);
    let mut freed = Vec::new();
    for node in 0..count {
        world.step(Step::Start(node));
        world.step(Step::Wait(Duration::from_millis(rng.random_range(0..4000))));
    }
    for round in 0..60 {
        let at = rng.random_range(0..count);
        match rng.random_range(0..12) {
            0..=4 => world.step(Step::Allocate(at, format!("c{round}"))),
            5 => {
                let container = format!("c{}", rng.random_range(0..=round));
                let key = weave_proto::local::cni::AttachmentKey {
                    container: container.clone(),
                    interface: "eth0".to_owned(),
                };
                freed.push((at, key));
                world.step(Step::Free(at, container));
            }
            6 => world.step(Step::CrashAfter(at, rng.random_range(0..12))),
            7 | 8 => world.step(Step::Start(at)),
            9 => {
                let cut = rng.random_range(1..count.max(2));
                world.step(Step::Partition(vec![(0..cut).collect(), (cut..count).collect()]));
            }
            10 => world.step(Step::Heal),
            _ => {}
        }
        world.step(Step::Wait(Duration::from_millis(rng.random_range(0..3000))));
    }
    world.step(Step::Heal);
    for node in 0..count {
        // Crash now, so that no crash is pending during the final checks.
        world.step(Step::CrashAfter(node, 0));
        world.step(Step::Start(node));
    }
    world.step(Step::Wait(Duration::from_secs(120)));
    invariants::rings_agree(&world);
    invariants::answered_addresses_are_durable(&world, &freed);
}

#[test]
fn after_random_events_addresses_are_unique_and_peers_agree() {
    for seed in seeds(60) {
        run_random_events(seed);
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = |seed| {
        let mut world = started(4, 4, seed);
        for node in 0..4 {
            world.step(Step::Allocate(node, "c".to_owned()));
        }
        world.step(Step::Wait(SETTLE_TIME));
        allocated(&world)
    };
    assert_eq!(run(7), run(7));
}

#[test]
fn an_observer_gets_a_share_without_voting() {
    let mut world = World::with_founders(2, 2, 8);
    let first = world.machine(0).addr.to_string().parse().expect("a target");
    let observer = world.add(Mode::Observer, vec![first]);
    world.step(Step::Start(observer));
    world.step(Step::Start(0));
    world.step(Step::Wait(SETTLE_TIME));
    assert_eq!(owned(&world, observer), 0);
    world.step(Step::Start(1));
    world.step(Step::Wait(SETTLE_TIME));
    world.step(Step::Allocate(observer, "c".to_owned()));
    world.step(Step::Wait(SETTLE_TIME));
    assert!(allocated(&world).iter().any(|(at, _)| *at == observer), "{:?}", world.answers);
}

#[test]
fn member_with_the_name_of_an_absent_peer_is_refused_after_restarts() {
    let mut world = started(3, 3, 1);
    let (victim, name) = (2, world.name_of(2));
    for node in 0..3 {
        world.step(Step::CrashAfter(node, 0));
    }
    let member = world.add(Mode::Observer, vec![weave_sim::world::target(0), weave_sim::world::target(1)]);
    world.give_rival_key(member, victim);
    for node in [0, 1, member] {
        world.step(Step::Start(node));
    }
    // The advertisement of an absent peer is dropped after an hour.
    world.step(Step::Wait(Duration::from_secs(4000)));

    assert_eq!(world.links(member), 0);
    for node in [0, 1] {
        let control_plane = world.control_plane(node).expect("the agent runs");
        let stored = control_plane.topology().known_peer(name).expect("an owner stays known");
        assert_eq!(stored.underlay, Some(world.machine(victim).addr));
        assert!(control_plane.warnings().iter().any(|it| it.contains("second key") && it.contains("node2")));
    }
    world.step(Step::Start(victim));
    world.step(Step::Wait(SETTLE_TIME));
    assert_eq!((world.links(victim), world.links(member)), (2, 0));
}
