//! Simulates rolling updates: the configuration changes on one node after the other.

#![expect(clippy::tests_outside_test_module, reason = "integration tests have no module")]

use std::num::NonZeroUsize;
use std::time::Duration;

use weave_paths::{EncryptionMode, EncryptionPolicy, Method, Path};
use weave_proto::peer::Features;
use weave_sim::World;
use weave_sim::world::{DEAD_LINK_TIMEOUT, NodeIndex, Setup, Step};

const NODES: usize = 3;
const TUNNELS: Features = Features::SLEEVE.with(Features::QUIC).with(Features::RELAY);
const ALL: Features = TUNNELS.with(Features::FASTDP);
const FASTDP: Path = Path::direct(Method::FastDp);

/// Enough time for four messages on a link.
const MESSAGES: Duration = Duration::from_millis(80);
/// Seconds in which a restarted node finds its paths.
const SETTLED: u64 = 10;

fn encryption(trusted: &[&str]) -> EncryptionPolicy {
    let trusted = trusted.iter().filter_map(|net| net.parse().ok()).collect();
    EncryptionPolicy { mode: EncryptionMode::Always, trusted, own_subnets: Vec::new() }
}

fn auto(own_subnet: &str) -> EncryptionPolicy {
    let own_subnets = Vec::from_iter(own_subnet.parse().ok());
    EncryptionPolicy { mode: EncryptionMode::Auto, trusted: Vec::new(), own_subnets }
}

fn setups() -> Vec<(&'static str, Setup)> {
    let plain = Setup { features: ALL, ..Setup::default() };
    vec![
        ("plaintext", plain.clone()),
        ("encrypted", Setup { encryption: encryption(&[]), ..plain.clone() }),
        (
            "encrypted but in the trusted network",
            Setup { encryption: encryption(&["198.18.0.0/24"]), ..plain.clone() },
        ),
        ("auto in one LAN", Setup { encryption: auto("198.18.0.0/24"), ..plain.clone() }),
        ("auto across the internet", Setup { encryption: auto("192.0.2.0/24"), ..plain.clone() }),
        ("only fastdp", Setup { features: Features::FASTDP, ..Setup::default() }),
        ("only quic", Setup { features: Features::QUIC.with(Features::RELAY), ..Setup::default() }),
        ("one connection", Setup { conn_limit: NonZeroUsize::new(1), ..plain }),
    ]
}

fn start(setup: &Setup) -> World {
    let mut world = World::with_founders(NODES, 3, 5);
    for node in 0..NODES {
        world.configure(node, setup.clone());
        world.step(Step::Start(node));
    }
    world.run_with_traffic(5);
    world.step(Step::TransportsUp);
    world.run_with_traffic(SETTLED);
    world
}

fn pairs() -> impl Iterator<Item = (NodeIndex, NodeIndex)> {
    (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to))).filter(|(from, to)| from != to)
}

fn paths(world: &World) -> Vec<Option<Path>> {
    pairs().map(|(from, to)| world.path(from, to)).collect()
}

/// Returns whether one of two nodes requires encryption between them.
fn requires_encryption(world: &World, (one, other): (NodeIndex, NodeIndex)) -> bool {
    let requires = |at: NodeIndex, peer: NodeIndex| {
        let (own, peer) = (&world.machine(at).setup, world.machine(peer));
        own.encryption.requires_encryption(peer.addr.ip(), own.features.common(peer.setup.features))
    };
    requires(one, other) || requires(other, one)
}

/// Returns whether two nodes have an allowed method in common.
fn has_common_method(world: &World, pair: (NodeIndex, NodeIndex)) -> bool {
    let (one, other) = (&world.machine(pair.0).setup, &world.machine(pair.1).setup);
    let both = |feature| one.features.has(feature) && other.features.has(feature);
    both(Features::SLEEVE)
        || both(Features::QUIC)
        || (both(Features::FASTDP) && !requires_encryption(world, pair))
}

/// Checks that linked nodes send no unencrypted packets if one of them forbids it.
fn check_encryption(world: &World, what: &str) {
    for (from, to) in pairs().filter(|&pair| requires_encryption(world, pair)) {
        assert_ne!(world.path(from, to), Some(FASTDP), "{what}: {from} sends unencrypted packets to {to}");
    }
}

/// Restarts one node after the other with the new configuration.
fn roll(world: &mut World, setup: &Setup, what: &str) {
    for node in 0..NODES {
        world.step(Step::CrashAfter(node, 0));
        world.step(Step::Wait(DEAD_LINK_TIMEOUT));
        world.configure(node, setup.clone());
        world.step(Step::Start(node));
        while world.links(node) == 0 {
            world.step(Step::Wait(Duration::from_millis(10)));
        }
        world.step(Step::Wait(MESSAGES));
        world.step(Step::TransportsUp);
        for _ in 0..SETTLED {
            check_encryption(world, what);
            world.run_with_traffic(1);
        }
        for (from, to) in pairs().filter(|&pair| has_common_method(world, pair)) {
            assert!(
                world.trace(from, to).is_some(),
                "{what}, after node {node}: no path from {from} to {to}"
            );
        }
    }
}

/// Changes from each configuration to each other one and back. Earlier configurations must have no effect.
#[test]
fn after_a_rolling_update_paths_are_those_of_a_new_mesh() {
    let setups = setups();
    let fresh: Vec<_> = setups.iter().map(|(_, setup)| paths(&start(setup))).collect();
    let count = setups.len();
    let walk = (0..count).flat_map(|one| {
        let there_and_back = (one + 1..count).flat_map(move |other| [other, one]);
        there_and_back.chain((one + 1 < count).then_some(one + 1))
    });
    let mut world = start(&setups[0].1);
    let mut before = 0;
    for after in walk {
        let what = format!("from {} to {}", setups[before].0, setups[after].0);
        roll(&mut world, &setups[after].1, &what);
        assert_eq!(paths(&world), fresh[after], "{what}");
        before = after;
    }
}
