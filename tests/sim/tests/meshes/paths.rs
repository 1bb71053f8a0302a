//! Simulates control planes that select paths while methods are blocked.

#![expect(clippy::tests_outside_test_module, reason = "integration tests have no module")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_paths::{Method, Path};
use weave_proto::local::status::MethodName;
use weave_proto::peer::{Features, HandshakeStep, MeshHandshake, RoutedBody};
use weave_sim::World;
use weave_sim::world::{NodeIndex, Setup, Step};

const FEATURES: Features = Features::FASTDP.with(Features::SLEEVE).with(Features::QUIC).with(Features::RELAY);

/// Creates a mesh with all transports up. Only peers in a common group reach each other.
fn mesh(count: usize, groups: &[&[NodeIndex]]) -> World {
    let mut world = World::with_founders(count, u16::try_from(count).unwrap_or(1), 3);
    if !groups.is_empty() {
        world.step(Step::Partition(groups.iter().map(|group| group.iter().copied().collect()).collect()));
    }
    for node in 0..count {
        world.configure(node, Setup { features: FEATURES, ..Setup::default() });
        world.step(Step::Start(node));
    }
    world.run_with_traffic(30);
    world.step(Step::TransportsUp);
    world.run_with_traffic(20);
    world
}

/// Runs with traffic, and checks that no loop of relays lasts longer than the 3 s in which probes find it.
fn run_without_lasting_loops(world: &mut World, seconds: u32) {
    const STEPS_PER_SECOND: u32 = 5;
    let mut ages = BTreeMap::new();
    for _ in 0..seconds * STEPS_PER_SECOND {
        world.step(Step::Traffic);
        world.step(Step::Wait(Duration::from_secs(1) / STEPS_PER_SECOND));
        let pairs = world.nodes().flat_map(|from| world.nodes().map(move |to| (from, to)));
        let looping = pairs.filter(|&(from, to)| world.has_loop(from, to));
        ages = looping.map(|pair| (pair, ages.get(&pair).unwrap_or(&0) + 1)).collect();
        assert!(ages.values().all(|&steps| steps <= 3 * STEPS_PER_SECOND), "{ages:?}");
    }
}

#[test]
fn both_ends_leave_a_method_blocked_in_one_direction_and_return() {
    let mut world = mesh(3, &[]);
    let (fastdp, sleeve) = (Path::direct(Method::FastDp), Path::direct(Method::Sleeve));
    assert_eq!((world.path(0, 1), world.path(1, 0)), (Some(fastdp), Some(fastdp)));

    world.step(Step::BlockMethod(0, 1, Method::FastDp));
    world.run_with_traffic(4);
    assert_eq!((world.path(0, 1), world.path(1, 0)), (Some(sleeve), Some(sleeve)));
    assert_eq!((world.path(0, 2), world.path(2, 1)), (Some(fastdp), Some(fastdp)), "other pairs");

    world.step(Step::UnblockMethod(0, 1, Method::FastDp));
    world.run_with_traffic(8);
    assert_eq!((world.path(0, 1), world.path(1, 0)), (Some(fastdp), Some(fastdp)));
}

#[test]
fn status_has_no_method_if_only_the_link_still_works() {
    let shown = |world: &World| {
        let peers = world.control_plane(0).unwrap().peers(None, world.now());
        peers[1].method.as_ref().map(|method| method.name)
    };
    let mut world = mesh(2, &[]);
    for method in Method::ALL {
        world.step(Step::BlockMethod(0, 1, method));
    }
    world.run_with_traffic(70);
    assert_eq!(shown(&world), Some(MethodName::None));

    for method in Method::ALL {
        world.step(Step::UnblockMethod(0, 1, method));
    }
    world.run_with_traffic(60);
    assert_eq!(shown(&world), Some(MethodName::FastDp));
}

#[test]
fn a_restarted_agent_keeps_all_paths() {
    let mut world = mesh(3, &[]);
    let fastdp = Some(Path::direct(Method::FastDp));
    world.step(Step::CrashAfter(2, 0));
    world.run_with_traffic(30);
    assert_eq!((world.path(0, 2), world.path(1, 2)), (fastdp, fastdp));

    world.step(Step::Start(2));
    for _ in 0..30 {
        world.run_with_traffic(1);
        assert_eq!((world.path(0, 2), world.path(2, 0)), (fastdp, fastdp));
    }
}

#[test]
fn unreachable_peers_use_relays_without_loops() {
    let mut world = mesh(4, &[&[0, 1], &[0, 2], &[0, 3], &[1, 2], &[1, 3]]);
    assert_eq!(world.trace(2, 3).map(|passed| passed.len()), Some(3), "{:?}", world.path(2, 3));
    assert_eq!(world.trace(3, 2).map(|passed| passed.len()), Some(3), "{:?}", world.path(3, 2));
    let used = world.trace(2, 3).map_or(0, |passed| passed[1]);
    // Each relay in turn loses its connection to node 3, and gets it back.
    for lost in [used, 1 - used, used] {
        for method in Method::ALL {
            world.step(Step::BlockMethod(lost, 3, method));
        }
        run_without_lasting_loops(&mut world, 12);
        assert_eq!(world.trace(2, 3).map(|passed| passed[1]), Some(1 - lost));
        for method in Method::ALL {
            world.step(Step::UnblockMethod(lost, 3, method));
        }
        run_without_lasting_loops(&mut world, 20);
    }
}

#[test]
fn relays_that_lose_a_peer_together_form_no_lasting_loop() {
    const EDGE: NodeIndex = 4;
    let mut world = mesh(EDGE + 1, &[]);
    for hub in [0, 2, 1, 3, 0] {
        for (node, method) in (0..EDGE).flat_map(|node| Method::ALL.map(|method| (node, method))) {
            let step = if node == hub { Step::UnblockMethod } else { Step::BlockMethod };
            world.step(step(node, EDGE, method));
        }
        run_without_lasting_loops(&mut world, 30);
        for node in 0..EDGE {
            let passed = world.trace(node, EDGE).unwrap_or_default();
            assert!(passed.ends_with(&[hub, EDGE]), "from node{node} through node{hub}: {passed:?}");
        }
    }
}

#[test]
fn unlinked_peers_are_published_and_get_messages_through_the_mesh() {
    let mut world = mesh(4, &[]);
    assert!(world.nodes().all(|at| world.unlinked(at).is_empty()));
    world.step(Step::Partition([[0, 1], [1, 2], [2, 3]].map(BTreeSet::from).into()));
    world.run_with_traffic(10);
    let sorted = |mut nodes: Vec<NodeIndex>| {
        nodes.sort_unstable();
        nodes
    };
    for (at, others) in [(0, vec![2, 3]), (1, vec![3]), (2, vec![0]), (3, vec![0, 1])] {
        assert_eq!(sorted(world.unlinked(at)), others, "node{at}");
    }
    let handshake = |attempt| MeshHandshake { attempt, step: HandshakeStep::Request };
    world.send_message(0, 3, RoutedBody::Handshake(handshake(1)));
    world.send_message(3, 0, RoutedBody::Handshake(handshake(2)));
    world.run_with_traffic(1);
    assert_eq!(world.take_messages(3), [(0, handshake(1))]);
    assert_eq!(world.take_messages(0), [(3, handshake(2))]);
    assert!(world.take_messages(1).is_empty() && world.take_messages(2).is_empty(), "forwarders");

    // Without a route nobody is reachable. Both return with node 2.
    world.step(Step::CrashAfter(2, 0));
    world.run_with_traffic(30);
    assert_eq!(sorted(world.unlinked(0)), [] as [NodeIndex; 0]);
    world.send_message(0, 3, RoutedBody::Handshake(handshake(3)));
    world.step(Step::Start(2));
    world.run_with_traffic(30);
    assert_eq!(sorted(world.unlinked(0)), [2, 3]);
    assert!(world.take_messages(3).is_empty());
}
