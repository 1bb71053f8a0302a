//! Measures the messages when many peers start together.
#![expect(clippy::expect_used, reason = "tests stop at the first error")]

use std::num::NonZeroU16;
use std::time::Duration;

use weave_ipam::Mode;
use weave_proto::Cidr;
use weave_sim::{Step, TrafficCost, World, invariants};

/// Number of peers. Each has all others as targets.
const PEERS: u16 = 24;

/// Starts all peers.
fn started(seed: u64) -> World {
    let range: Cidr = "10.32.0.0/12".parse().expect("a range");
    let mut world = World::new(range, seed);
    for _ in 0..PEERS {
        world.add(Mode::Consensus { founders: NonZeroU16::new(PEERS) }, Vec::new());
    }
    let targets: Vec<_> = world.nodes().map(|node| world.machine(node).addr.to_string()).collect();
    for node in world.nodes() {
        let others = targets.iter().enumerate().filter(|(other, _)| *other != node);
        let others = others.map(|(_, target)| target.parse().expect("a target")).collect();
        world.set_targets(node, others);
    }
    for node in world.nodes() {
        world.step(Step::Start(node));
        world.step(Step::Wait(Duration::from_millis(50)));
    }
    world
}

fn total(cost: &TrafficCost) -> (u64, u64) {
    cost.sent.values().fold((0, 0), |sum, sent| (sum.0 + sent.0, sum.1 + sent.1))
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_starting_two_dozen_peers_takes_few_seconds_and_messages() {
    for seed in 0..2 {
        let mut world = started(seed);
        let undecided = |world: &World| {
            world
                .nodes()
                .any(|node| world.control_plane(node).expect("the agent runs").ipam().universe_id().is_none())
        };
        let mut waited = Duration::ZERO;
        while undecided(&world) {
            waited += Duration::from_millis(250);
            assert!(waited < Duration::from_secs(5), "no split: {:?}", world.cost);
            world.step(Step::Wait(Duration::from_millis(250)));
        }
        world.step(Step::Wait(Duration::from_secs(10)));
        invariants::rings_agree(&world);
        let pairs = u64::from(PEERS) * u64::from(PEERS - 1);
        let (messages, bytes) = total(&world.cost);
        assert!(messages < 28 * pairs, "{messages} messages: {:?}", world.cost);
        assert!(bytes < 6 << 20, "{bytes} bytes: {:?}", world.cost);
        // A link takes one attempt, or two at the same time. Other attempts fail because the peer has not started yet.
        assert!(world.cost.dials < 2 * pairs, "{:?}", world.cost);
    }
}
