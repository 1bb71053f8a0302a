//! Random faults in a mesh whose nodes are removed, return, and start from old copies of their disks.
#![expect(clippy::expect_used, reason = "tests stop at the first error")]

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use weave_ipam::Answer;
use weave_sim::world::NodeIndex;
use weave_sim::{Step, World, invariants};

const NODES: usize = 5;

/// Long enough for links to return, and for a peer to learn what it has missed.
const SETTLE_TIME: Duration = Duration::from_secs(90);

/// Names the seed if the test fails.
struct Replay(u64);

impl Drop for Replay {
    #[expect(clippy::print_stderr, reason = "the line is for the developer")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("replay: FIRST_SEED={} SEEDS=1 cargo test -p weave-sim --test faults", self.0);
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "the developer chooses how long the test runs")]
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// Returns a short fault, or the work of a pod.
fn common_step(rng: &mut StdRng, nodes: &[NodeIndex]) -> Step {
    let (at, pod) = (nodes[rng.random_range(0..nodes.len())], format!("c{}", rng.random_range(0..200)));
    match rng.random_range(0..16) {
        0..=4 => Step::Allocate(at, pod),
        5 => Step::Free(at, pod),
        6 => Step::CrashAfter(at, rng.random_range(0..30)),
        7..=9 => Step::Start(at),
        10 => {
            Step::Partition(<[_; 2]>::from((0..NODES).partition::<BTreeSet<_>, _>(|_| rng.random())).into())
        }
        11 | 12 => Step::Heal,
        13 => Step::JumpClock(Duration::from_secs(rng.random_range(1..100))),
        _ => Step::Wait(Duration::from_millis(rng.random_range(0..8000))),
    }
}

fn disturb(world: &mut World, rng: &mut StdRng, nodes: &[NodeIndex]) {
    for _ in 0..12 {
        world.step(common_step(rng, nodes));
        world.step(Step::Wait(Duration::from_millis(rng.random_range(0..1500))));
    }
}

/// Ends the faults. All `nodes` then have one ring.
fn settle(world: &mut World, nodes: &[NodeIndex]) {
    world.step(Step::Heal);
    for &node in nodes {
        world.step(Step::CrashAfter(node, usize::MAX));
        world.step(Step::Start(node));
    }
    world.step(Step::Wait(SETTLE_TIME));
    invariants::rings_agree(world);
}

fn run(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut world = World::with_founders(NODES, 5, seed);
    let all: Vec<NodeIndex> = world.nodes().collect();
    settle(&mut world, &all);
    for _ in 0..3 {
        let restored = rng.random_range(0..NODES);
        let copy = (world.machine(restored).disk.clone(), world.name_of(restored));
        let (off, on): (Vec<_>, Vec<_>) =
            all.iter().partition(|node| **node != restored && rng.random_bool(0.4));
        off.iter().for_each(|&node| world.step(Step::CrashAfter(node, 0)));
        // Two operators remove the same nodes, while the faults go on.
        for _ in 0..2 {
            world.step(Step::Wait(Duration::from_secs(4)));
            let at = on[rng.random_range(0..on.len())];
            off.iter().for_each(|&node| world.step(Step::Remove(at, node)));
            disturb(&mut world, &mut rng, &on);
        }
        settle(&mut world, &on);
        off.iter().for_each(|&node| world.step(Step::Remove(restored, node)));
        world.step(Step::Wait(Duration::from_secs(30)));
        let owners = world.router(restored).expect("it runs").ipam().ranges();
        assert!(
            off.iter().all(|&node| !owners.contains_key(&world.name_of(node))),
            "{off:?} are not removed"
        );

        if on.len() > 1 && rng.random() {
            assert_eq!(copy.1, world.name_of(restored));
            world.roll_back(restored, copy.0);
        }
        let lost = |world: &World| {
            on.iter().filter(|it| **it != restored).map(|&it| world.machine(it).lost).sum::<usize>()
        };
        let before = lost(&world);
        settle(&mut world, &all);
        assert_eq!(lost(&world), before, "a node that never left has lost addresses");
    }

    world.answers.clear();
    all.iter().for_each(|&node| world.step(Step::Allocate(node, "last".to_owned())));
    world.step(Step::Wait(Duration::from_secs(10)));
    let served = world.answers.iter().filter(|(_, _, result)| matches!(result, Ok(Answer::Allocated { .. })));
    assert_eq!(served.count(), NODES, "{:?}", world.answers);
}

#[test]
fn addresses_stay_unique_and_all_peers_end_with_one_ring() {
    let first = setting("FIRST_SEED", 0);
    for seed in first..first + setting("SEEDS", 6) {
        let _replay = Replay(seed);
        run(seed);
    }
}
