//! A mesh that is too large to link all peers. These tests count; `make scale` measures larger meshes.
#![expect(clippy::expect_used, reason = "tests stop at the first error")]

use std::collections::BTreeSet;
use std::num::NonZeroU16;
use std::time::Duration;

use weave_ipam::Mode;
use weave_paths::{EncryptionMode, EncryptionPolicy, Method, Path, Via};
use weave_proto::PeerUid;
use weave_proto::peer::{Advertisement, GossipVersion, Message};
use weave_sim::gossip_mesh::GossipMesh;
use weave_sim::large_mesh::default_setup;
use weave_sim::lone_peer::LonePeer;
use weave_sim::world::{NodeIndex, Setup, target};
use weave_sim::{Step, World, invariants};

const PEERS: usize = 40;
const SECOND: Duration = Duration::from_secs(1);

/// Returns a mesh at rest.
fn mesh(setups: impl Iterator<Item = Setup>) -> World {
    let mut world = World::large(1);
    for setup in setups {
        world.start_next(setup);
    }
    world.run_with_probes(45 * SECOND);
    assert!(world.has_routes(world.nodes().len() - 1));
    invariants::rings_agree(&world);
    world
}

fn large_mesh() -> World {
    mesh(std::iter::repeat_n(default_setup(), PEERS))
}

fn reaches_all(world: &World, group: &BTreeSet<NodeIndex>) -> bool {
    let reaches = |one, other| {
        world.control_plane(one).is_some_and(|it| it.topology().is_reachable(world.name_of(other)))
    };
    group.iter().all(|&one| group.iter().all(|&other| reaches(one, other)))
}

/// Returns a peer without a link to `from`, and without a common neighbour.
fn far_from(world: &World, from: NodeIndex) -> NodeIndex {
    let is_near = |to| {
        world.nodes().any(|via| world.are_linked(via, to) && (via == from || world.are_linked(from, via)))
    };
    world.nodes().find(|&to| !is_near(to)).expect("a mesh of this size has one")
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_mesh_of_33_peers_links_all() {
    let world = mesh(std::iter::repeat_n(default_setup(), 33));
    assert!(world.nodes().all(|node| world.links(node) == 32));
}

#[test]
fn peers_that_start_together_make_few_links_versions_donations_and_commits() {
    const MANY: usize = 60;
    let mut world = World::large(1);
    let founders = Mode::Consensus { founders: NonZeroU16::new(3) };
    for node in 0..MANY {
        let targets = (0..MANY).filter(|&other| other != node).map(target).collect();
        world.add(if node < 3 { founders.clone() } else { Mode::Observer }, targets);
        world.configure(node, default_setup());
    }
    for node in world.nodes() {
        world.step(Step::Start(node));
        world.step(Step::Wait(SECOND / 20));
    }
    assert!(world.run_to(SECOND, 10 * SECOND, |world| world.has_routes(MANY - 1)).is_some());
    assert!(world.cost.commits <= 16 * MANY as u64, "{} commits", world.cost.commits);
    let ranges = world.control_plane(0).expect("it runs").ipam().ranges();
    let shares: Vec<u128> = ranges.values().map(|it| it.iter().map(|range| range.len()).sum()).collect();
    assert!(shares.iter().filter(|&&share| share > (1 << 20) / MANY as u128).count() <= 3, "{shares:?}");
    world.run_with_probes(20 * SECOND);

    let control_planes = || world.nodes().filter_map(|node| world.control_plane(node));
    let links: usize = world.nodes().map(|node| world.links(node)).sum();
    let versions: u64 =
        control_planes().map(|control_plane| control_plane.topology().own_advertisement().version.0).sum();
    let state = control_planes().next().expect("it runs").ipam().state();
    let donations = state.universe_state().expect("the range is split").donations.len();
    let counts = format!("{links} ends of links, {versions} versions, {donations} donations");
    assert!(links <= 8 * MANY && versions <= 7 * MANY as u64 && donations <= 2 * MANY, "{counts}");
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_many_joins_make_few_snapshots_and_all_routes() {
    let mut world = large_mesh();
    let before: Vec<u64> = world.nodes().map(|node| world.machine(node).snapshots).collect();
    for _ in 0..20 {
        world.start_next(default_setup());
        world.step(Step::Wait(SECOND / 4));
    }
    // The first peer is the donor. Its own addresses never wait.
    let counts: Vec<u64> = (1..PEERS).map(|node| world.machine(node).snapshots - before[node]).collect();
    let mean = counts.iter().sum::<u64>() / counts.len() as u64;
    assert!(mean <= 8, "{counts:?}");
    assert!(world.run_to(SECOND / 10, 5 * SECOND, |world| world.has_routes(PEERS + 19)).is_some());
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_power_cuts_during_many_joins_lose_only_what_the_mesh_sends_again() {
    let (mut world, mut losses) = (large_mesh(), 0);
    let lags = |world: &World, node| {
        world
            .control_plane(node)
            .is_some_and(|it| world.machine(node).disk.ipam_state() != Some(&it.ipam().state()))
    };
    for _ in 0..20 {
        world.start_next(default_setup());
        world.step(Step::Wait(SECOND / 4));
        if let Some(node) = (0..PEERS).find(|&node| lags(&world, node)) {
            world.step(Step::CrashAfter(node, 0));
            world.step(Step::Start(node));
            losses += 1;
        }
        invariants::check(&world);
    }
    assert!(losses >= 5, "{losses} peers have lost donations");
    world.run_with_probes(30 * SECOND);
    assert!(world.has_routes(PEERS + 19));
    invariants::rings_agree(&world);
    assert_eq!(world.nodes().find(|&node| lags(&world, node)), None);
}

#[test]
fn member_cannot_make_a_running_peer_seem_away_and_have_it_removed() {
    let (mut world, member) = (large_mesh(), PEERS - 1);
    let victim = far_from(&world, member);
    let genuine = world.control_plane(victim).expect("it runs").topology().own_advertisement().clone();
    for version in 1..=20 {
        let version = GossipVersion(genuine.version.0 + version);
        let forged = Advertisement { version, links: Vec::new(), ..genuine.clone() };
        let message = Message::Topology(vec![Advertisement { signature: None, ..forged.clone() }, forged]);
        world.nodes().for_each(|to| world.inject(member, to, &message));
        world.step(Step::Remove(member, victim));
        world.step(Step::Wait(SECOND / 2));
        assert!(reaches_all(&world, &world.nodes().collect()));
    }
    assert!(world.has_routes(PEERS - 1));
}

#[test]
fn advertisement_without_a_signature_is_ignored_also_during_a_start() {
    let (mut world, fooled) = (large_mesh(), 5);
    let victim = far_from(&world, fooled);
    let genuine = world.control_plane(victim).expect("it runs").topology().own_advertisement().clone();
    let known =
        |world: &World| Some(world.control_plane(fooled)?.topology().peer(genuine.name)?.advertisement.uid);
    let forged = Advertisement { uid: PeerUid(genuine.uid.0 + 1), signature: None, ..genuine.clone() };
    world.step(Step::CrashAfter(fooled, 0));
    world.step(Step::Wait(5 * SECOND));
    world.step(Step::Start(fooled));
    world.step(Step::Wait(Duration::from_millis(1)));
    world.nodes().for_each(|member| world.inject(member, fooled, &Message::Topology(vec![forged.clone()])));
    world.step(Step::Wait(Duration::from_millis(1)));
    assert_ne!(known(&world), Some(forged.uid));
    world.step(Step::Wait(SECOND));
    assert_eq!(known(&world), Some(genuine.uid));
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_hub_keeps_the_links_of_all_that_need_it_as_their_relay() {
    let (mut world, edge) = (large_mesh(), PEERS - 1);
    world.step(Step::Partition(vec![(0..edge).collect(), [0, edge].into()]));
    for _ in 0..45 {
        (0..edge).for_each(|node| world.send_packets(node, edge));
        world.run_with_probes(SECOND);
    }
    for _ in 0..10 {
        world.run_with_probes(4 * SECOND);
        let is_relayed = |&node: &NodeIndex| world.trace(node, edge) == Some(vec![node, 0, edge]);
        let others: Vec<_> =
            (1..edge).filter(|node| !is_relayed(node)).map(|node| (node, world.path(node, edge))).collect();
        assert_eq!(others, [], "the hub has {} links", world.links(0));
    }
}

#[test]
fn links_and_messages_per_peer_are_few() {
    let mut world = large_mesh();
    world.run_with_probes(20 * SECOND);
    let links: Vec<usize> = world.nodes().map(|node| world.links(node)).collect();
    assert!(links.iter().all(|links| (4..=18).contains(links)), "{links:?}");
    assert!(world.nodes().all(|node| world.unlinked(node).is_empty()), "no peer needs keys through the mesh");

    let at_rest = world.run_with_probes(60 * SECOND);
    assert_eq!(at_rest.sent.keys().copied().collect::<Vec<_>>(), ["summary"]);
    assert_eq!((at_rest.dials, at_rest.commits), (0, 0));
    assert!(at_rest.bytes() + at_rest.probes.1 < 60 * 3000 * PEERS as u64, "{at_rest:?}");

    let join = world.measure_join();
    assert!(world.has_routes(PEERS));
    assert!(join.in_all.sent["ipam"].0 <= 3, "only the new peer gets the whole ring: {join:?}");
    assert!(
        join.in_all.bytes() < 5000 * PEERS as u64 && join.to_joiner < 2500 * PEERS as u64,
        "{join:?} {:?}",
        world.cost
    );
    assert!(world.measure_change(7, 10).expect("all learn of it") < SECOND);
}

#[test]
fn peers_without_a_link_find_another_path_if_vxlan_fails() {
    let mut world = large_mesh();
    let (one, other) = (5, far_from(&world, 5));
    assert_eq!(world.trace(one, other), Some(vec![one, other]), "the first packet has a path");
    world.step(Step::BlockMethod(one, other, Method::FastDp));
    let seconds = world.seconds_until_connected(one, other);
    assert!(seconds <= 6, "{seconds} s");
    assert_eq!(world.path(one, other), Some(Path::direct(Method::Sleeve)));
    assert!(world.are_linked(one, other));

    world.run_with_probes(35 * SECOND);
    world.step(Step::UnblockMethod(one, other, Method::FastDp));
    world.run_with_probes(25 * SECOND);
    let paths = [world.path(one, other), world.path(other, one)];
    assert_eq!(paths, [Some(Path::direct(Method::FastDp)); 2], "idle peers return to VXLAN");
}

#[test]
fn link_that_was_closed_as_a_surplus_returns_if_vxlan_fails() {
    let mut world = large_mesh();
    let other =
        (1..PEERS).find(|&other| !world.are_linked(0, other)).expect("the first peer has closed some");
    world.step(Step::BlockMethod(0, other, Method::FastDp));
    assert!(world.seconds_until_connected(0, other) <= 6);
    assert!(world.are_linked(0, other));
}

#[test]
fn peers_that_cannot_reach_each_other_get_a_relay() {
    check_relay(large_mesh());
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_peers_that_have_each_other_as_targets_get_a_relay() {
    let mut world = World::large(1);
    for node in 0..PEERS {
        let mode = if node == 0 { Mode::Consensus { founders: NonZeroU16::new(1) } } else { Mode::Observer };
        world.add(mode, (0..PEERS).filter(|&other| other != node).map(target).collect());
        world.configure(node, default_setup());
    }
    (0..PEERS).for_each(|node| world.step(Step::Start(node)));
    world.run_with_probes(45 * SECOND);
    check_relay(world);
}

fn check_relay(mut world: World) {
    let (one, other) = (5, far_from(&world, 5));
    let without = |node| world.nodes().filter(|&it| it != node).collect();
    let groups = vec![without(one), without(other)];
    world.step(Step::Partition(groups));
    let seconds = world.seconds_until_connected(one, other);
    assert!(seconds <= 10, "{seconds} s");
    assert!(matches!(world.path(one, other), Some(Path { via: Via::Relay(_), .. })));
    world.run_with_probes(120 * SECOND);
    assert_eq!(world.trace(one, other).map(|nodes| nodes.len()), Some(3), "the relay stays without traffic");
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_mesh_heals_after_partitions_and_after_the_loss_of_most_peers() {
    let mut world = large_mesh();
    let all: BTreeSet<_> = world.nodes().collect();
    for (divisor, outage) in [(2, 30), (8, 90)] {
        let (few, many): (BTreeSet<_>, _) = all.iter().partition(|&node| node % divisor == 1);
        world.step(Step::Partition(vec![few.clone(), many.clone()]));
        world.step(Step::Wait(outage * SECOND));
        assert!(reaches_all(&world, &few) && reaches_all(&world, &many), "each part holds together");
        world.step(Step::Heal);
        assert!(world.run_to(SECOND, 40 * SECOND, |world| reaches_all(world, &all)).is_some());
    }
    let (left, lost): (BTreeSet<_>, BTreeSet<_>) = all.iter().partition(|&node| node % 10 == 3);
    lost.iter().for_each(|&node| world.step(Step::CrashAfter(node, 0)));
    world.step(Step::Wait(30 * SECOND));
    assert!(reaches_all(&world, &left));
    lost.iter().for_each(|&node| world.step(Step::Start(node)));
    assert!(world.run_to(SECOND, 10 * SECOND, |world| reaches_all(world, &all)).is_some());
}

#[test]
fn agents_that_need_all_links_get_them() {
    let trusted = vec!["198.51.100.0/24".parse().expect("a network")];
    let special = [
        Setup {
            encryption: EncryptionPolicy { mode: EncryptionMode::Always, trusted, own_subnets: Vec::new() },
            ..default_setup()
        },
        Setup { conn_limit: None, ..default_setup() },
    ];
    let world = mesh(std::iter::repeat_n(default_setup(), PEERS - special.len()).chain(special));
    for node in PEERS - 2..PEERS {
        assert_eq!(world.links(node), PEERS - 1, "node{node}");
    }
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_rolling_change_to_few_links_keeps_all_paths() {
    const NODES: usize = 35;
    let mut world = mesh(std::iter::repeat_n(Setup { conn_limit: None, ..default_setup() }, NODES));
    for updated in [0..1, 1..NODES / 2, NODES / 2..NODES - 1, NODES - 1..NODES] {
        for node in updated.clone() {
            world.step(Step::CrashAfter(node, 0));
            world.configure(node, default_setup());
            world.step(Step::Start(node));
        }
        world.run_with_probes(2 * SECOND);
        let mut pairs = world.nodes().flat_map(|from| world.nodes().map(move |to| (from, to)));
        let lost = pairs.find(|&(from, to)| from != to && world.trace(from, to).is_none());
        assert_eq!(lost, None, "after the update of {updated:?}");
    }
    world.run_with_probes(90 * SECOND);
    invariants::rings_agree(&world);
    let links: Vec<usize> = world.nodes().map(|node| world.links(node)).collect();
    assert!(world.has_routes(NODES - 1) && links.iter().all(|links| (4..=18).contains(links)), "{links:?}");
}

#[test]
fn one_peer_has_routes_to_all_peers_of_the_largest_mesh() {
    let peers = weave_proto::peer::MAX_PEERS;
    let mut lone = LonePeer::new(peers, 1);
    lone.change_two_advertisements();
    assert_eq!(lone.routes, peers - 1);
    assert!(lone.control_plane.refused().is_empty(), "{:?}", lone.control_plane.refused());
    assert!(lone.bytes_in(60 * SECOND) < 60 * 3000);
}

#[test]
fn gossip_carries_a_change_to_all_in_few_steps() {
    let took = GossipMesh::new(300, 1).measure_change(7, 5).expect("all learn of it");
    assert!(took < SECOND / 4, "{took:?} of virtual time");
}
