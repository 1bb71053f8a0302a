//! A large mesh that requires encryption has few links, and sessions only where there is traffic.

use std::num::NonZeroUsize;
use std::time::Duration;

use weave_paths::{EncryptionMode, EncryptionPolicy, Method, Path, Via};
use weave_sim::large_mesh::default_setup;
use weave_sim::world::{NodeIndex, Setup};
use weave_sim::{Step, World};

const PEERS: usize = 40;
const SECOND: Duration = Duration::from_secs(1);
/// Longer than a session lasts without traffic.
const IDLE: Duration = Duration::from_secs(200);
const SLEEVE: Option<Path> = Some(Path::direct(Method::Sleeve));

/// Returns a mesh at rest. Its connection limit is too low for the voters to link with all.
fn mesh(peers: usize, encrypts: impl Fn(NodeIndex) -> bool) -> World {
    let mut world = World::large(1);
    for node in 0..peers {
        let mode = if encrypts(node) { EncryptionMode::Always } else { EncryptionMode::Auto };
        let encryption = EncryptionPolicy { mode, ..default_setup().encryption };
        world.start_next(Setup { encryption, conn_limit: NonZeroUsize::new(PEERS - 1), ..default_setup() });
    }
    world.run_with_probes(45 * SECOND);
    assert!(world.has_routes(peers - 1));
    world
}

/// Returns the peers that have neither a link nor keys with a node.
fn strangers(world: &World, of: NodeIndex) -> Vec<NodeIndex> {
    let with_keys = world.unlinked(of);
    world.nodes().filter(|&to| to != of && !world.are_linked(of, to) && !with_keys.contains(&to)).collect()
}

/// Counts the ends of sessions between peers without a link.
fn sessions(world: &World) -> usize {
    world.nodes().map(|node| world.unlinked(node).len()).sum()
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_mesh_of_33_peers_links_all() {
    let world = mesh(33, |_| true);
    assert!(world.nodes().all(|node| world.links(node) == 32));
    assert!(world.nodes().all(|at| world.nodes().all(|to| !world.has_session_on_demand(at, to))));
}

#[test]
fn sessions_follow_the_traffic_and_links_stay_few() {
    let mut world = mesh(PEERS, |_| true);
    world.run_with_probes(IDLE);
    let links = |world: &World| world.nodes().map(|node| world.links(node)).collect::<Vec<_>>();
    let before = links(&world);
    assert!(before.iter().all(|links| (4..=18).contains(links)), "{before:?}");
    assert!(world.nodes().all(|at| world.nodes().all(|to| at == to || world.path(at, to) == SLEEVE)));
    assert_eq!(sessions(&world), 0);
    let at_rest = world.run_with_probes(60 * SECOND);
    assert_eq!(at_rest.sent.keys().copied().collect::<Vec<_>>(), ["summary"]);
    assert!(at_rest.bytes() + at_rest.probes.1 < 60 * 3000 * PEERS as u64, "{at_rest:?}");

    let receivers = strangers(&world, 5);
    receivers.iter().for_each(|&to| world.send_packets(5, to));
    let opening = world.run_with_probes(SECOND);
    assert!(
        receivers.iter().all(|&to| world.has_session_on_demand(5, to) && world.has_session_on_demand(to, 5))
    );
    assert_eq!((sessions(&world), opening.dials), (2 * receivers.len(), 0));

    let ending = world.run_with_probes(IDLE);
    assert_eq!((sessions(&world), ending.dials, links(&world)), (0, 0, before));
}

#[test]
fn only_pairs_with_an_encrypting_peer_need_sessions() {
    let encrypts = |node| node % 4 == 1;
    let mut world = mesh(PEERS, encrypts);
    world.run_with_probes(IDLE);
    assert!(world.nodes().all(|node| world.links(node) <= 18));
    for (from, to) in world.nodes().flat_map(|from| world.nodes().map(move |to| (from, to))) {
        let method = if encrypts(from) || encrypts(to) { Method::Sleeve } else { Method::FastDp };
        assert!(from == to || world.path(from, to) == Some(Path::direct(method)), "{from} to {to}");
    }
    let mut receivers = strangers(&world, 6);
    receivers.iter().for_each(|&to| world.send_packets(6, to));
    world.run_with_probes(SECOND);
    receivers.retain(|&to| encrypts(to));
    assert!(!receivers.is_empty() && receivers.iter().all(|&to| world.has_session_on_demand(to, 6)));
    assert_eq!(sessions(&world), 2 * receivers.len());
}

#[test]
fn peers_find_quic_or_a_relay_if_sleeve_fails() {
    let mut world = mesh(PEERS, |_| true);
    let other = strangers(&world, 5)[9];
    world.step(Step::BlockMethod(5, other, Method::Sleeve));
    let seconds = world.seconds_until_connected(5, other);
    assert!(seconds <= 15, "{seconds} s");
    world.run_with_probes(5 * SECOND);
    assert_eq!(world.path(5, other), Some(Path::direct(Method::Quic)));

    let other = strangers(&world, 6)[9];
    let without = |node| world.nodes().filter(|&it| it != node).collect();
    let groups = vec![without(6), without(other)];
    world.step(Step::Partition(groups));
    let seconds = world.seconds_until_connected(6, other);
    assert!(seconds <= 20, "{seconds} s");
    world.run_with_probes(IDLE);
    assert!(matches!(world.path(6, other), Some(Path { via: Via::Relay(_), .. })));
    assert_eq!(world.trace(6, other).map(|nodes| nodes.len()), Some(3), "the relay stays without traffic");
}

#[test]
fn restarted_agent_has_all_routes_and_few_sessions() {
    let mut world = mesh(PEERS, |_| true);
    world.run_with_probes(IDLE);
    world.step(Step::CrashAfter(5, 0));
    world.step(Step::Wait(SECOND));
    world.step(Step::Start(5));
    assert_eq!(world.routes(5), PEERS - 1);
    world.run_with_probes(90 * SECOND);
    assert!(world.links(5) <= 18 && world.unlinked(5).len() <= 18, "{:?}", world.unlinked(5));
    let other = strangers(&world, 5)[9];
    world.send_packets(other, 5);
    world.run_with_probes(SECOND);
    assert!(world.has_session_on_demand(5, other) && world.has_session_on_demand(other, 5));
}
