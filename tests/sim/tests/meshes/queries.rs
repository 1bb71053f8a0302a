//! Simulates queries between agents.

use std::collections::BTreeSet;
use std::time::Duration;

use weave_proto::local::control::FailureCode;
use weave_sim::{Step, World};

#[test]
fn queries_cross_the_mesh_and_name_missing_peers() {
    let mut world = World::with_founders(5, 5, 1);
    for node in 1..5 {
        let before = world.machine(node - 1).addr.to_string().parse().expect("a target");
        world.set_targets(node, vec![before]);
    }
    world.step(Step::Partition((1..5).map(|node| BTreeSet::from([node - 1, node])).collect()));
    for node in world.nodes() {
        world.step(Step::Start(node));
    }
    world.step(Step::Wait(Duration::from_secs(20)));

    for node in 0..5 {
        let answer = world.ask(0, node, "who?").expect("a result");
        assert_eq!(answer, Ok(format!("node{node} answers who?")));
    }
    let failure = |world: &mut World, node| {
        let result = world.ask(0, node, "who?").expect("a result");
        result.expect_err("no answer").code
    };
    world.step(Step::CrashAfter(2, 0));
    world.step(Step::Wait(Duration::from_secs(5)));
    assert_eq!(failure(&mut world, 2), FailureCode::Unreachable);
    assert_eq!(failure(&mut world, 3), FailureCode::Unreachable, "it is behind node 2");
}
