//! The ends of a path between public addresses agree on its encryption, although most pairs of a large mesh have no link.

use std::net::Ipv4Addr;
use std::num::NonZeroUsize;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use weave_paths::{EncryptionMode, EncryptionPolicy, Method, Path};
use weave_proto::Cidr;
use weave_proto::peer::Features;
use weave_sim::large_mesh::default_setup;
use weave_sim::world::{NodeIndex, Setup};
use weave_sim::{Step, World};
use weave_simnet::seeds;

const PEERS: usize = 40;
const SECOND: Duration = Duration::from_secs(1);
/// The prefix length of a LAN. The machines are in three of them.
const LAN: u8 = 28;
const FASTDP: Option<Path> = Some(Path::direct(Method::FastDp));
const SLEEVE: Option<Path> = Some(Path::direct(Method::Sleeve));

/// Returns the configuration of an agent that exempts its subnet, as 0.7.0 does.
fn setup(node: NodeIndex, mode: EncryptionMode, prefix: u8) -> Setup {
    let address = Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + node as u32).into();
    let own_subnets = Vec::from_iter(Cidr::containing(address, prefix));
    let encryption = EncryptionPolicy { mode, trusted: Vec::new(), own_subnets };
    Setup { encryption, conn_limit: NonZeroUsize::new(PEERS - 1), ..default_setup() }
}

fn upgraded(setup: Setup) -> Setup {
    Setup { features: setup.features.with(Features::SHARED_SUBNETS), ..setup }
}

fn mesh(seed: u64, setup_of: impl FnMut(NodeIndex) -> Setup) -> World {
    let mut world = World::large(seed);
    for setup in (0..PEERS).map(setup_of) {
        world.start_next(setup);
    }
    world
}

fn pairs() -> impl Iterator<Item = (NodeIndex, NodeIndex)> {
    (0..PEERS).flat_map(|from| (0..PEERS).map(move |to| (from, to))).filter(|(from, to)| from != to)
}

fn must_encrypt(world: &World, one: NodeIndex, other: NodeIndex) -> bool {
    let requires = |at, peer| {
        let (own, peer) = (&world.machine(at).setup, world.machine(peer));
        own.encryption.requires_encryption(peer.addr.ip(), own.features.common(peer.setup.features))
    };
    requires(one, other) || requires(other, one)
}

/// Lets time pass, and checks again and again that no pair which must encrypt has a route by VXLAN.
fn run_without_plaintext(world: &mut World, time: Duration) {
    let end = world.now() + time;
    while world.now() < end {
        for (from, to) in pairs().filter(|&(from, to)| must_encrypt(world, from, to)) {
            assert_ne!(world.path(from, to), FASTDP, "{from} to {to}");
        }
        world.run_with_probes(SECOND / 2);
    }
}

fn stranger(world: &World, of: NodeIndex, mut among: impl Iterator<Item = NodeIndex>) -> NodeIndex {
    among
        .find(|&to| to != of && !world.are_linked(of, to) && !world.unlinked(of).contains(&to))
        .unwrap_or_else(|| panic!("each of these peers has a link or keys with {of}"))
}

#[test]
fn both_ends_agree_in_any_mix_of_settings() {
    use EncryptionMode::{Always, Auto, Never};
    for seed in seeds(1) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world =
            mesh(seed, |node| setup(node, [Auto, Auto, Auto, Never, Always][rng.random_range(0..5)], LAN));
        run_without_plaintext(&mut world, 45 * SECOND);
        let restarted = rng.random_range(0..PEERS);
        world.step(Step::CrashAfter(restarted, 0));
        run_without_plaintext(&mut world, 10 * SECOND);
        world.step(Step::Start(restarted));
        run_without_plaintext(&mut world, 60 * SECOND);

        for (from, to) in pairs() {
            let expected = if must_encrypt(&world, from, to) { SLEEVE } else { FASTDP };
            assert_eq!(world.path(from, to), expected, "seed {seed}: {from} to {to}");
        }
        assert!(world.nodes().all(|node| world.links(node) <= 18), "seed {seed}");

        let far = stranger(&world, 5, (16..PEERS).filter(|&to| must_encrypt(&world, 5, to)));
        world.send_packets(5, far);
        let opening = world.run_with_probes(SECOND);
        assert!(world.has_session_on_demand(5, far) && world.has_session_on_demand(far, 5), "seed {seed}");
        assert_eq!(opening.dials, 0, "seed {seed}");
    }
}

#[test]
fn upgrade_and_rollback_in_one_subnet_need_no_link() {
    const FIRST: NodeIndex = PEERS - 1;
    let released = |node| setup(node, EncryptionMode::Auto, 24);
    let mut world = mesh(1, released);
    world.run_with_probes(45 * SECOND);
    let second = stranger(&world, FIRST, (0..PEERS).rev());

    for (node, is_upgrade) in [(FIRST, true), (second, true), (FIRST, false)] {
        world.step(Step::CrashAfter(node, 0));
        world.run_with_probes(10 * SECOND);
        world.configure(node, if is_upgrade { upgraded(released(node)) } else { released(node) });
        world.step(Step::Start(node));
        world.run_with_probes(20 * SECOND);

        assert_eq!(must_encrypt(&world, FIRST, second), node == second);
        for (from, to) in pairs() {
            let expected = if must_encrypt(&world, from, to) { SLEEVE } else { FASTDP };
            assert_eq!(world.path(from, to), expected, "after {node}: {from} to {to}");
        }
    }
}

/// The node has a single address, while its neighbours count it as part of their subnet.
#[test]
fn wrong_prediction_is_corrected_by_a_link() {
    const NARROW: NodeIndex = PEERS - 1;
    let mut world = mesh(1, |node| setup(node, EncryptionMode::Auto, if node == NARROW { 32 } else { 24 }));
    world.run_with_probes(20 * SECOND);
    // Peers that have had a link with the node know its terms already.
    let other = stranger(&world, NARROW, (0..PEERS).filter(|&node| world.path(node, NARROW) == FASTDP));
    assert_eq!(world.path(NARROW, other), SLEEVE);

    let seconds = world.seconds_until_connected(other, NARROW);
    assert!(seconds <= 10, "{seconds} s");
    assert_eq!([world.path(other, NARROW), world.path(NARROW, other)], [SLEEVE, SLEEVE]);
}
