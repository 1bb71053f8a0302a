//! Random faults in a mesh whose nodes are removed, return, and start from copies of their disks.
#![expect(clippy::expect_used, reason = "tests stop at the first error")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use weave_ipam::{Answer, RequestError};
use weave_sim::world::{Access, NodeIndex};
use weave_sim::{Fault, Step, World, invariants};
use weave_simnet::seeds;

const NODES: usize = 5;

/// The machine that gets cloned disks. Otherwise it is off.
const SPARE: NodeIndex = NODES;

/// The number of seeds of `make test`. Each fault occurs in them.
const SEEDS: u64 = 6;

const FAULTS: [Fault; 17] = [
    Fault::LostMessage,
    Fault::DoubledMessage,
    Fault::OvertakenMessage,
    Fault::LostProbe,
    Fault::DoubledProbe,
    Fault::OvertakenProbe,
    Fault::MessageOnBrokenLink,
    Fault::DuplicateLink,
    Fault::Partition,
    Fault::CrashBetweenOutputs,
    Fault::FailedWrite,
    Fault::CrashWithUnwrittenChanges,
    Fault::RolledBackRing,
    Fault::RefusedClone,
    Fault::ClockJump,
    Fault::ConcurrentRemovals,
    Fault::ReturnOfRemovedPeer,
];

/// Long enough for links to return, and for a peer to learn what it has missed.
const SETTLE_TIME: Duration = Duration::from_secs(90);

/// Returns a short fault, or the work of a pod.
fn common_step(rng: &mut StdRng, nodes: &[NodeIndex]) -> Step {
    let (at, pod) = (pick(rng, nodes), format!("c{}", rng.random_range(0..200)));
    match rng.random_range(0..24) {
        0..=5 => Step::Allocate(at, pod),
        6 => Step::Free(at, pod),
        7 | 8 => Step::CrashAfter(at, rng.random_range(0..30)),
        9..=11 => Step::Start(at),
        12 => {
            Step::Partition(<[_; 2]>::from((0..NODES).partition::<BTreeSet<_>, _>(|_| rng.random())).into())
        }
        13 | 14 => Step::Heal,
        15 => Step::JumpClock(at, Duration::from_secs(1 << rng.random_range(0..13))),
        16 | 17 => Step::Disturb(rng.random_range(0..4) * 10),
        18 => Step::BreakLinks(at, pick(rng, nodes)),
        19 => Step::FillDisk(at),
        20 => Step::FreeDisk(at),
        21 => Step::Traffic,
        _ => Step::Wait(Duration::from_millis(rng.random_range(0..8000))),
    }
}

fn pick(rng: &mut StdRng, nodes: &[NodeIndex]) -> NodeIndex {
    *nodes.choose(rng).expect("there is a node")
}

fn disturb(world: &mut World, rng: &mut StdRng, nodes: &[NodeIndex]) {
    for _ in 0..16 {
        world.step(common_step(rng, nodes));
        // After a short pause, the next fault meets messages in flight.
        let max_pause = if rng.random() { 30 } else { 2000 };
        world.step(Step::Wait(Duration::from_millis(rng.random_range(0..max_pause))));
    }
}

/// Ends the faults. All `nodes` then have one ring.
fn settle(world: &mut World, nodes: &[NodeIndex]) {
    world.step(Step::Heal);
    world.step(Step::Disturb(0));
    for &node in nodes {
        world.step(Step::CrashAfter(node, usize::MAX));
        world.step(Step::FreeDisk(node));
        world.step(Step::Start(node));
    }
    world.step(Step::Wait(SETTLE_TIME));
    invariants::rings_agree(world);
}

/// Removes some nodes while the faults go on, and starts them again. Another node may start from an old copy of its disk.
fn remove_and_return(world: &mut World, rng: &mut StdRng, all: &[NodeIndex]) {
    let restored = pick(rng, all);
    let copy = (world.machine(restored).disk.clone(), world.name_of(restored));
    world.step(Step::TransportsUp);
    let (off, on): (Vec<_>, Vec<_>) = all.iter().partition(|node| **node != restored && rng.random_bool(0.4));
    off.iter().for_each(|&node| world.step(Step::CrashAfter(node, 0)));
    for _ in 0..2 {
        world.step(Step::Wait(Duration::from_secs(4)));
        world.answers.clear();
        let operators = BTreeSet::from([pick(rng, &on), pick(rng, &on)]);
        for &at in &operators {
            off.iter().for_each(|&node| world.step(Step::Remove(at, node)));
        }
        let waiting = operators.iter().filter(|&&at| world.control_plane(at).is_some()).count();
        if waiting > 1 && !off.is_empty() && world.answers.is_empty() {
            world.count(Fault::ConcurrentRemovals);
        }
        disturb(world, rng, &on);
    }
    settle(world, &on);
    off.iter().for_each(|&node| world.step(Step::Remove(restored, node)));
    world.step(Step::Wait(Duration::from_secs(30)));
    let owners = world.control_plane(restored).expect("it runs").ipam().ranges();
    assert!(off.iter().all(|&node| !owners.contains_key(&world.name_of(node))), "{off:?} are not removed");

    let lost = |world: &World| {
        on.iter().filter(|it| **it != restored).map(|&it| world.machine(it).lost).sum::<usize>()
    };
    let before = lost(world);
    if on.len() > 1 && rng.random() {
        assert_eq!(copy.1, world.name_of(restored));
        world.roll_back(restored, copy.0);
    }
    settle(world, all);
    assert_eq!(lost(world), before, "a node that never left has lost addresses");
}

/// Starts a clone next to its original. Only the original gives out addresses.
fn start_clone(world: &mut World, rng: &mut StdRng, original: NodeIndex) {
    world.step(Step::CloneDisk(original, SPARE));
    world.step(Step::Start(SPARE));
    world.answers.clear();
    for pod in 0..4 {
        world.step(Step::Allocate(SPARE, format!("on the clone {pod}")));
        world.step(Step::Allocate(original, format!("next to the clone {pod}")));
        world.step(Step::Wait(Duration::from_millis(rng.random_range(0..4000))));
    }
    world.step(Step::Wait(Duration::from_secs(10)));
    for (node, key, answer) in std::mem::take(&mut world.answers) {
        assert_eq!(answer.is_ok(), node != SPARE, "{key} on node{node}: {answer:?}");
        if matches!(answer, Err(RequestError::DuplicateIdentity(_))) {
            world.count(Fault::RefusedClone);
        }
    }
    world.step(Step::Wipe(SPARE));
}

/// Returns the faults that have occurred.
fn run(mut world: World, seed: u64) -> BTreeMap<Fault, u64> {
    let mut rng = StdRng::seed_from_u64(seed);
    let all: Vec<NodeIndex> = (0..NODES).collect();
    settle(&mut world, &all);
    remove_and_return(&mut world, &mut rng, &all);
    settle(&mut world, &all);
    for _ in 0..2 {
        remove_and_return(&mut world, &mut rng, &all);
    }
    let original = pick(&mut rng, &all);
    start_clone(&mut world, &mut rng, original);

    all.iter().for_each(|&node| world.step(Step::Allocate(node, "last".to_owned())));
    world.step(Step::Wait(Duration::from_secs(10)));
    let served = world.answers.iter().filter(|(_, _, result)| matches!(result, Ok(Answer::Allocated { .. })));
    assert_eq!(served.count(), NODES, "{:?}", world.answers);
    invariants::rings_agree(&world);
    world.faults
}

#[test]
fn addresses_stay_unique_and_all_peers_end_with_one_ring() {
    let mut faults = BTreeSet::new();
    for seed in seeds(SEEDS) {
        println!("seed {seed}");
        faults.extend(run(World::with_founders(NODES + 1, 5, seed), seed).into_keys());
    }
    let missing: Vec<_> = FAULTS.iter().filter(|fault| !faults.contains(fault)).collect();
    assert!(missing.is_empty() || seeds(SEEDS) != (0..SEEDS), "{missing:?} did not occur");
}

#[test]
fn addresses_stay_unique_with_quiet_links() {
    for seed in seeds(4) {
        println!("seed {seed}");
        let mut world = World::with_founders(NODES + 1, 5, seed);
        world.access = |node| if node == 0 { Access::Public } else { Access::ForwardedPorts };
        run(world, seed);
    }
}
