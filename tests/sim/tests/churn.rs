//! Replaces the nodes of a mesh again and again. `make churn` runs it for as long as clusters live.
#![expect(clippy::expect_used, reason = "tests stop at the first error")]

use std::num::NonZeroUsize;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use weave_ipam::{Answer, Mode};
use weave_proto::codec::encode;
use weave_proto::peer::{Message, SUPPORTED_VERSIONS};
use weave_sim::world::{NodeIndex, Setup};
use weave_sim::{Step, World, invariants};

#[expect(clippy::disallowed_methods, reason = "the developer chooses how long the test runs")]
fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn state_bytes(world: &World, node: NodeIndex) -> usize {
    let state = world.router(node).expect("the agent runs").ipam().state();
    encode(&Message::Ipam(Box::new(state)), SUPPORTED_VERSIONS.1).expect("it fits into a message").len()
}

/// Starts a new peer with this target, unless that is itself. Returns the time until its first pod has an address.
fn join(world: &mut World, node: NodeIndex, through: NodeIndex) -> Duration {
    let target = world.machine(through).addr.to_string().parse().expect("a target");
    world.set_targets(node, (through != node).then_some(target).into_iter().collect());
    world.step(Step::Start(node));
    world.step(Step::Allocate(node, "pod".to_owned()));
    let start = world.now;
    while world.answers.is_empty() {
        world.run_until(world.now + Duration::from_millis(10));
    }
    let answer = world.answers.pop_front();
    assert!(matches!(answer, Some((_, _, Ok(Answer::Allocated { .. })))), "{answer:?}");
    world.now - start
}

#[test]
fn joining_and_the_state_do_not_depend_on_history() {
    let (nodes, replacements) = (setting("NODES", 10), setting("REPLACEMENTS", 60));
    let mut rng = StdRng::seed_from_u64(1);
    let mut world = World::new("10.32.0.0/12".parse().expect("a range"), 1);
    for node in 0..nodes {
        world.add(Mode::Consensus { founders: None }, vec![]);
        // Few links, because all peers share one processor.
        world.configure(
            node,
            Setup { conn_limit: NonZeroUsize::new(setting("LINKS", 100)), ..Setup::default() },
        );
        join(&mut world, node, node.saturating_sub(1));
    }
    world.step(Step::Wait(Duration::from_secs(60)));
    let (fresh, mut largest, mut slowest) = (state_bytes(&world, 0), 0, Duration::ZERO);

    for round in 0..replacements {
        // In turns the oldest node goes, which is a voter, and any other.
        let node = if round % 2 == 0 { round / 2 % nodes } else { rng.random_range(0..nodes) };
        let [heir, through] = [0; 2].map(|_| (node + rng.random_range(1..nodes)) % nodes);
        world.step(Step::CrashAfter(node, 0));
        world.step(Step::Wait(Duration::from_secs(4)));
        world.step(Step::Remove(heir, node));
        world.step(Step::Wait(Duration::from_secs(10)));
        let answer = world.answers.pop_front();
        assert!(matches!(answer, Some((_, _, Ok(Answer::Removed { .. })))), "round {round}: {answer:?}");
        world.step(Step::Wipe(node));
        slowest = slowest.max(join(&mut world, node, through));
        largest = largest.max(state_bytes(&world, node));
        if round % 500 == 499 {
            println!("{} replacements: {} bytes", round + 1, state_bytes(&world, node));
        }
    }

    world.step(Step::Wait(Duration::from_secs(60)));
    invariants::rings_agree(&world);
    println!(
        "{nodes} nodes, {replacements} replacements: slowest join {slowest:?}, state {fresh} bytes, at most {largest}"
    );
    assert!(slowest <= Duration::from_secs(1));
    assert!(largest <= 2 * fresh);
}
