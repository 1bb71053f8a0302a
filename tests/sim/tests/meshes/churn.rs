//! Replaces the nodes of a mesh again and again. `make churn` runs it for as long as clusters live.
//!
//! | variable | meaning |
//! |---|---|
//! | `NODES`, `REPLACEMENTS` | the size of the mesh, and how many nodes are replaced in all |
//! | `AT_ONCE` | how many nodes are switched off and removed together |
//! | `LINKS` | the connection limit; by default all peers are linked |
//! | `DELAY_MS` | the longest time that a packet takes |
#![expect(clippy::expect_used, reason = "tests stop at the first error")]

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use weave_control_plane::ControlPlane;
use weave_ipam::{Answer, Mode, RequestError};
use weave_proto::codec::{Kind, encode};
use weave_proto::peer::checkpoint::MAX_ENTRIES;
use weave_proto::peer::ipam::{IpamPhase, MAX_DONATIONS};
use weave_proto::peer::{Message, SUPPORTED_VERSIONS};
use weave_sim::world::{DEAD_LINK_TIMEOUT, NodeIndex, Setup};
use weave_sim::{Step, World, invariants};

#[expect(clippy::disallowed_methods, reason = "the developer chooses how long the test runs")]
fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

/// The part of a limit that may be used.
const LIMIT_DIVISOR: usize = 10;

fn control_plane(world: &World, node: NodeIndex) -> &ControlPlane {
    world.control_plane(node).expect("the agent runs")
}

/// The largest values of a peer's state, which must not grow with history.
#[derive(Debug, Default, Clone, Copy)]
struct Size {
    /// Length of the allocator's state on the wire.
    bytes: usize,
    ranges: usize,
    donations: usize,
    known_peers: usize,
    /// The advertisements of the topology, also of peers that are gone.
    advertisements: usize,
}

impl Size {
    fn include(&mut self, control_plane: &ControlPlane) {
        let state = control_plane.ipam().state();
        let donations = match &state.phase {
            IpamPhase::Electing(_) => 0,
            IpamPhase::Founded(universe) => universe.donations.len(),
            IpamPhase::Checkpointed(state) => state.universe.donations.len(),
        };
        let bytes = encode(&Message::Ipam(Box::new(state)), SUPPORTED_VERSIONS.1).expect("it fits").len();
        self.bytes = self.bytes.max(bytes);
        self.ranges = self.ranges.max(control_plane.ipam().ranges().values().map(Vec::len).sum());
        self.donations = self.donations.max(donations);
        self.advertisements = self.advertisements.max(control_plane.topology().peers().count());
        self.known_peers = self.known_peers.max(control_plane.topology().known_peers().count());
    }

    fn check(&self, fresh: &Self) {
        assert!(
            self.bytes <= 2 * fresh.bytes
                && self.known_peers <= 2 * fresh.known_peers
                && self.advertisements <= 2 * fresh.advertisements,
            "{self:?}, fresh {fresh:?}"
        );
        let limits = [
            (self.bytes, Kind::Ipam.max_payload()),
            (self.ranges, MAX_ENTRIES),
            (self.donations, MAX_DONATIONS),
        ];
        assert!(limits.iter().all(|(used, limit)| *used <= limit / LIMIT_DIVISOR), "{self:?}");
    }
}

/// Runs until a request is answered. Each request has a timeout.
fn next_answer(world: &mut World) -> Result<Answer, RequestError> {
    loop {
        if let Some((_, _, answer)) = world.answers.pop_front() {
            return answer;
        }
        world.run_until(world.now() + Duration::from_millis(10));
    }
}

/// Starts a new peer with this target, unless that is itself. Returns the time until its first pod has an address.
fn join(world: &mut World, node: NodeIndex, through: NodeIndex) -> Duration {
    let target = world.machine(through).addr.to_string().parse().expect("a target");
    world.set_targets(node, (through != node).then_some(target).into_iter().collect());
    world.step(Step::Start(node));
    world.step(Step::Allocate(node, "pod".to_owned()));
    let start = world.now();
    let answer = next_answer(world);
    assert!(matches!(answer, Ok(Answer::Allocated { .. })), "{answer:?}");
    world.now() - start
}

/// Switches nodes off, and removes them on another one.
fn remove(world: &mut World, nodes: &BTreeSet<NodeIndex>, heir: NodeIndex) {
    nodes.iter().for_each(|&node| world.step(Step::CrashAfter(node, 0)));
    world.run_until(world.now() + DEAD_LINK_TIMEOUT + Duration::from_secs(1));
    nodes.iter().for_each(|&node| world.step(Step::Remove(heir, node)));
    for _ in nodes {
        let answer = next_answer(world);
        assert!(matches!(answer, Ok(Answer::Removed { .. })), "{answer:?}");
    }
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_joining_and_the_state_do_not_depend_on_history() {
    // In a smaller mesh, the 16 donations that each checkpoint keeps as evidence are more than a new mesh has.
    let (nodes, replacements) = (setting("NODES", 16), setting("REPLACEMENTS", 40));
    let (links, at_once) = (setting("LINKS", nodes), setting("AT_ONCE", 1));
    let mut rng = StdRng::seed_from_u64(1);
    let mut world = World::new("10.32.0.0/12".parse().expect("a range"), 1);
    world.conditions().max_delay = Duration::from_millis(setting("DELAY_MS", 20) as u64);
    for node in 0..nodes {
        world.add(Mode::Consensus { founders: None }, vec![]);
        world.configure(node, Setup { conn_limit: NonZeroUsize::new(links), ..Setup::default() });
        join(&mut world, node, node.saturating_sub(1));
    }
    world.step(Step::Wait(Duration::from_secs(60)));
    let first_peers: Vec<_> = world.nodes().map(|node| world.name_of(node)).collect();
    let (mut fresh, mut largest, mut slowest) = (Size::default(), Size::default(), Duration::ZERO);
    fresh.include(control_plane(&world, 0));
    println!(
        "{nodes} whole control planes with --conn-limit {links}, {at_once} replaced at once, delays up to {:?}, fresh {fresh:?}",
        world.conditions().max_delay
    );

    let rounds = replacements.div_ceil(at_once);
    for round in 0..rounds {
        // In turns the nodes go one after the other, which includes the voters, and at random.
        let gone: BTreeSet<_> = if round % 2 == 0 {
            (0..at_once).map(|index| (round / 2 * at_once + index) % nodes).collect()
        } else {
            world.nodes().choose_multiple(&mut rng, at_once).into_iter().collect()
        };
        let staying = world.nodes().filter(|node| !gone.contains(node));
        let mut pick = || staying.clone().choose(&mut rng).expect("some nodes stay");
        let heir = pick();
        remove(&mut world, &gone, heir);
        // The state is measured between votes. During one, it also has each voter's copy of the next checkpoint.
        world.run_until(world.now() + Duration::from_secs(1));
        for &node in &gone {
            world.step(Step::Wipe(node));
            slowest = slowest.max(join(&mut world, node, pick()));
            largest.include(control_plane(&world, node));
        }
        // A donation is void if both its peers are switched off before the others receive it.
        world.run_until(world.now() + Duration::from_secs(1));
        largest.include(control_plane(&world, heir));
        assert!(slowest <= Duration::from_secs(1), "round {round}: ready after {slowest:?}");
        largest.check(&fresh);
        if (round + 1) * at_once % 100 < at_once || round + 1 == rounds {
            println!("{} replacements: slowest join {slowest:?}, largest {largest:?}", (round + 1) * at_once);
        }
    }

    world.step(Step::Wait(Duration::from_secs(60)));
    invariants::rings_agree(&world);
    let owners = control_plane(&world, 0).ipam().ranges();
    let left = first_peers.iter().filter(|peer| owners.contains_key(peer)).count();
    println!("{} owners, {left} of them from the first mesh; sent {:?}", owners.len(), world.cost);
    assert!(left == 0 || replacements < 2 * nodes);
}
