//! A mesh of many whole control planes with the default configuration, and what its operations cost.

use std::num::NonZeroUsize;
use std::time::Duration;

use weave_ipam::Mode;
use weave_paths::{EncryptionMode, EncryptionPolicy};
use weave_proto::Cidr;
use weave_proto::peer::Features;
use weave_simnet::Conditions;

use crate::world::{Access, NodeIndex, Setup, addr, target};
use crate::{TrafficCost, World};

/// The range of the agents' default configuration.
pub const RANGE: &str = "10.32.0.0/12";

/// The network of a large mesh: each packet takes a millisecond.
pub(crate) const CONDITIONS: Conditions =
    Conditions::reliable(Duration::from_millis(1), Duration::from_millis(1));

/// How often the data planes report their transports.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// How long a join is measured. By then the new peer's share is balanced, and its target has closed a surplus link.
const JOIN_PERIOD: Duration = Duration::from_secs(30);

/// What one join has cost.
#[derive(Debug, Clone)]
pub struct JoinCost {
    /// The bytes of the messages to the new peer.
    pub to_joiner: u64,
    /// The messages of all peers, with those that they would have sent anyway.
    pub in_all: TrafficCost,
}

/// Returns the default configuration of an agent. All machines are in its subnet, and stand for a private LAN.
/// Their addresses are public, so it lacks [`Features::SHARED_SUBNETS`].
pub fn default_setup() -> Setup {
    let features = Features::FASTDP.with(Features::SLEEVE).with(Features::QUIC).with(Features::RELAY);
    let own_subnets = Vec::from_iter(Cidr::containing(addr(0).ip(), 16));
    let encryption = EncryptionPolicy { mode: EncryptionMode::Auto, trusted: Vec::new(), own_subnets };
    Setup { features, encryption, conn_limit: NonZeroUsize::new(200) }
}

impl World {
    /// Creates a world without machines, in which each packet takes a millisecond.
    ///
    /// # Panics
    /// Panics if [`RANGE`] is none.
    pub fn large(seed: u64) -> Self {
        let mut world = Self::new(RANGE.parse().unwrap_or_else(|error| panic!("{error}")), seed);
        *world.conditions() = CONDITIONS;
        world
    }

    /// Returns an encrypted mesh at rest. Its first node is a public hub, and the others are sites of all kinds.
    pub fn with_sites(peers: usize, seed: u64) -> Self {
        Self::with_access(peers, seed, |node| match node % 5 {
            _ if node == 0 => Access::Public,
            3 => Access::RandomPorts,
            4 => Access::TcpOnly,
            _ => Access::Nat,
        })
    }

    /// Returns an encrypted mesh at rest, whose nodes know only the first one.
    pub fn with_access(peers: usize, seed: u64, access: fn(NodeIndex) -> Access) -> Self {
        let mut world = Self::large(seed);
        world.access = access;
        for _ in 0..peers {
            let encryption = EncryptionPolicy { mode: EncryptionMode::Always, ..EncryptionPolicy::default() };
            world.start_next(Setup { encryption, ..default_setup() });
        }
        world.run_with_probes(Duration::from_secs(300));
        world
    }

    /// Returns the time until a first packet and its answer arrive. `None` if that takes a minute.
    pub fn measure_first_connection(&mut self, client: NodeIndex, server: NodeIndex) -> Option<Duration> {
        let start = self.now();
        for (from, to) in [(client, server), (server, client)] {
            self.send_packets(from, to);
            while self.trace(from, to).is_none() {
                if self.now() >= start + Duration::from_secs(60) {
                    return None;
                }
                self.run_with_probes(Duration::from_millis(20));
                self.send_packets(from, to);
            }
        }
        Some(self.now() - start)
    }

    /// Starts a new peer that knows only the first one. That one owns the whole range at first.
    pub fn start_next(&mut self, setup: Setup) -> NodeIndex {
        let targets = self.nodes().next().map(target).into_iter().collect();
        let node = self.add(Mode::Consensus { founders: None }, targets);
        self.configure(node, setup);
        self.start(node);
        node
    }

    /// Runs in steps of `step` until `is_done`, and returns the time that this took. `None` if it takes more than `limit`.
    pub fn run_to(
        &mut self,
        step: Duration,
        limit: Duration,
        is_done: impl Fn(&Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now();
        while !is_done(self) {
            if self.now() >= start + limit {
                return None;
            }
            self.run_until(self.now() + step);
        }
        Some(self.now() - start)
    }

    /// Returns whether each running node has routes to the pods of so many others.
    pub fn has_routes(&self, count: usize) -> bool {
        self.nodes().all(|node| self.control_plane(node).is_none() || self.routes(node) == count)
    }

    /// Lets time pass with working data planes. Returns what was sent in it.
    pub fn run_with_probes(&mut self, time: Duration) -> TrafficCost {
        let end = self.now() + time;
        self.cost = TrafficCost::default();
        while self.now() < end {
            self.report_transports();
            self.run_until(end.min(self.now() + REPORT_INTERVAL));
        }
        self.cost.clone()
    }

    /// Returns whether the first node has a link with the other.
    pub fn are_linked(&self, one: NodeIndex, other: NodeIndex) -> bool {
        self.control_plane(one).is_some_and(|it| it.topology().link_to(self.name_of(other)).is_some())
    }

    /// Sends packets between two nodes until they arrive in both directions. Returns how many seconds that took.
    ///
    /// # Panics
    /// Panics if it takes a minute.
    pub fn seconds_until_connected(&mut self, one: NodeIndex, other: NodeIndex) -> u32 {
        let is_connected = |_: &u32| {
            self.send_packets(one, other);
            self.run_with_probes(Duration::from_secs(1));
            self.trace(one, other).is_some() && self.trace(other, one).is_some()
        };
        (1..60).find(is_connected).unwrap_or_else(|| panic!("node{one} finds no path to node{other}"))
    }

    /// Adds a peer to a mesh at rest.
    pub fn measure_join(&mut self) -> JoinCost {
        let node = self.start_next(default_setup());
        let in_all = self.run_with_probes(JOIN_PERIOD);
        JoinCost { to_joiner: self.machine(node).received, in_all }
    }

    /// Breaks a link of `node`, and returns the time from its new advertisement until all peers have that advertisement or a
    /// later one. So many new peers start at the moment of the advertisement, and need not have it.
    pub fn measure_change(&mut self, node: NodeIndex, joiners: usize) -> Option<Duration> {
        let (name, peers) = (self.name_of(node), self.nodes().len());
        let version =
            |world: &Self, at| Some(world.control_plane(at)?.topology().peer(name)?.advertisement.version);
        let before = version(self, node);
        let (neighbour, _) = self.control_plane(node)?.topology().links().next()?;
        self.reset_links(node, self.node_of(neighbour)?);
        let (step, limit) = (Duration::from_millis(1), Duration::from_secs(10));
        self.run_to(step, limit, |world| version(world, node) > before)?;
        for _ in 0..joiners {
            self.start_next(default_setup());
        }
        self.run_to(step, limit, |world| (0..peers).all(|at| version(world, at) > before))
    }
}
