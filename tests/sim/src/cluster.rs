//! Simulates a Kubernetes cluster: the objects of its API server, and what each agent does with them.
//!
//! The Nodes name the peers and are their targets. The ConfigMap holds the first split. Each agent sees the Nodes with a delay, and
//! passes them to the [`Reclaimer`] that the real agent uses. Machines outside the cluster have no Node. They find the Nodes by a
//! DNS name, and a second ConfigMap holds their roster.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use weave_control_plane::{Roster, RosterStep};
use weave_ipam::Mode;
use weave_ipam::reclaim::{ReclaimStep, Reclaimer, RegisteredNode, RegisteredNodes};
use weave_proto::peer::Features;
use weave_proto::peer::ipam::Founding;
use weave_proto::{Cidr, PeerName};

use crate::world::{NodeIndex, Setup, target};
use crate::{Step, World};

/// The interval at which the agents act.
const TICK: Duration = Duration::from_secs(1);
/// An agent sees the Nodes as they were up to this number of ticks ago.
const MAX_WATCH_DELAY: usize = 2;

/// The parts of a Node object that agents use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Node {
    /// The annotation that names the peer.
    peer: Option<PeerName>,
    /// Whether the kubelet reports.
    is_running: bool,
}

type Nodes = BTreeMap<NodeIndex, Node>;

/// The part of a running agent that deals with the cluster.
struct ClusterAgent {
    name: PeerName,
    reclaimer: Reclaimer,
    targets: BTreeSet<NodeIndex>,
    last_step: ReclaimStep,
}

/// A cluster, and the world of its machines.
pub struct Cluster {
    /// The machines and the network between them.
    pub world: World,
    /// Whether the API server answers.
    pub is_api_up: bool,
    /// The content of the ConfigMap for outside machines.
    pub roster: Option<Roster>,
    nodes: Nodes,
    /// The Nodes and the roster at the last ticks, the latest first.
    history: VecDeque<(Nodes, Option<Roster>)>,
    /// The outside machines. One that is switched on has the Nodes to which its DNS name last led.
    outside: BTreeMap<NodeIndex, Option<Vec<NodeIndex>>>,
    /// The content of the ConfigMap.
    founding: Founding,
    grace_period: Duration,
    agents: BTreeMap<NodeIndex, ClusterAgent>,
    /// The peers that machines were before they lost their disks under running pods.
    former_peers: BTreeMap<NodeIndex, PeerName>,
}

impl Cluster {
    /// Creates a cluster whose first Nodes are the founders. Their agents start at the first tick.
    pub fn new(range: Cidr, founders: usize, grace_period: Duration, seed: u64) -> Self {
        let names = (0..founders).map(|node| crate::world::name(&crate::world::key(node, 0)));
        let mut cluster = Self {
            world: World::new(range, seed),
            is_api_up: true,
            roster: None,
            outside: BTreeMap::new(),
            nodes: Nodes::new(),
            history: VecDeque::new(),
            founding: Founding { founders: names.collect(), nonce: seed },
            grace_period,
            agents: BTreeMap::new(),
            former_peers: BTreeMap::new(),
        };
        for _ in 0..founders {
            cluster.add_node();
        }
        cluster
    }

    /// Adds a machine and its Node.
    pub fn add_node(&mut self) -> NodeIndex {
        let node = self.world.add(Mode::Decided(self.founding.clone()), Vec::new());
        self.nodes.insert(node, Node { peer: None, is_running: true });
        node
    }

    /// Adds a machine that joins with a token.
    pub fn add_outside_machine(&mut self) -> NodeIndex {
        let universe = weave_ipam::universe_id(self.world.range(), &self.founding);
        let machine = self.world.add(Mode::Join(universe), Vec::new());
        let features = Features::FASTDP.with(Features::OUTSIDE);
        self.world.configure(machine, Setup { features, ..Setup::default() });
        self.outside.insert(machine, Some(Vec::new()));
        machine
    }

    /// Returns the machines outside the cluster.
    pub fn outside_machines(&self) -> Vec<NodeIndex> {
        self.outside.keys().copied().collect()
    }

    /// Destroys a machine and deletes its Node.
    pub fn delete_node(&mut self, node: NodeIndex) {
        self.stop_agent(node);
        self.nodes.remove(&node);
    }

    /// Switches a machine off or on. Its Node stays.
    pub fn set_power(&mut self, node: NodeIndex, is_on: bool) {
        self.nodes.entry(node).and_modify(|it| it.is_running = is_on);
        self.outside.entry(node).and_modify(|it| *it = is_on.then(Vec::new));
        if !is_on {
            self.stop_agent(node);
        }
    }

    /// Deletes the store of a machine. With `has_pods`, the new peer knows the name of the former one.
    pub fn lose_disk(&mut self, node: NodeIndex, has_pods: bool) {
        self.stop_agent(node);
        self.former_peers.remove(&node);
        self.former_peers.extend(has_pods.then(|| (node, self.world.name_of(node))));
        self.world.step(Step::Wipe(node));
    }

    /// Kills an agent. The kubelet of a running Node starts it again at the next tick.
    pub fn stop_agent(&mut self, node: NodeIndex) {
        self.world.step(Step::CrashAfter(node, 0));
        self.agents.remove(&node);
    }

    /// Returns the machines that have a Node.
    pub fn nodes(&self) -> Vec<NodeIndex> {
        self.nodes.keys().copied().collect()
    }

    /// Returns what an agent has last decided about gone peers.
    pub fn last_step(&self, node: NodeIndex) -> Option<&ReclaimStep> {
        self.agents.get(&node).map(|agent| &agent.last_step)
    }

    /// Lets this number of seconds pass.
    pub fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.history.push_front((self.nodes.clone(), self.roster.clone()));
            self.history.truncate(MAX_WATCH_DELAY + 1);
            let running = self.nodes.iter().filter(|(_, node)| node.is_running).map(|(node, _)| *node);
            for node in running.collect::<Vec<_>>() {
                self.start_agent(node);
                self.watch_nodes(node);
            }
            self.run_outside_machines();
            self.world.step(Step::Wait(TICK));
        }
    }

    /// Starts the outside machines that are switched on, and gives them the present Nodes as their targets.
    fn run_outside_machines(&mut self) {
        let nodes = self.nodes();
        for (&machine, resolved) in &mut self.outside {
            let Some(resolved) = resolved else { continue };
            self.world.start(machine);
            if *resolved != nodes {
                self.world.connect_to(machine, nodes.iter().copied().map(target).collect());
                resolved.clone_from(&nodes);
            }
        }
    }

    /// Registers the machine's peer and starts its agent. Only an agent with a ring starts without the API server.
    fn start_agent(&mut self, node: NodeIndex) {
        if !self.is_api_up && self.world.machine(node).disk.ipam_state().is_none() {
            return;
        }
        self.world.start(node);
        // A removed peer starts again with another name.
        let name = self.world.name_of(node);
        if self.agents.get(&node).is_none_or(|agent| agent.name != name) {
            let reclaimer = Reclaimer::new(name, self.former_peers.get(&node).copied(), self.grace_period);
            let agent =
                ClusterAgent { name, reclaimer, targets: BTreeSet::new(), last_step: ReclaimStep::Idle };
            self.agents.insert(node, agent);
        }
        if self.is_api_up {
            self.nodes.entry(node).and_modify(|it| it.peer = Some(name));
        }
    }

    /// Passes the Nodes and the roster that an agent sees to its control plane and to its reclaimer.
    fn watch_nodes(&mut self, node: NodeIndex) {
        let seen = self.history.get(node % (MAX_WATCH_DELAY + 1)).filter(|_| self.is_api_up);
        let mut registered = seen.map(|(nodes, _)| registered(nodes));
        if let Some(((_, roster), nodes)) = seen.zip(registered.as_ref()) {
            match self.world.sync_roster(node, roster.as_ref(), nodes.keys().copied().collect()) {
                // The API server refuses a write that is based on an earlier version.
                Some(RosterStep::Write(next)) if *roster == self.roster => self.roster = Some(*next),
                Some(RosterStep::Write(_) | RosterStep::Keep) => {}
                Some(RosterStep::Behind) | None => registered = None,
            }
        }
        let (Some(agent), Some(control_plane)) = (self.agents.get_mut(&node), self.world.control_plane(node))
        else {
            return;
        };
        let ring = control_plane.ipam().ring_snapshot();
        agent.last_step = agent.reclaimer.update(&ring, registered.as_ref(), self.world.now());
        if let ReclaimStep::Remove(peers) = &agent.last_step {
            peers.iter().for_each(|peer| self.world.request_removal(node, *peer));
        }
        let Some((seen, _)) = seen else { return };
        let targets: BTreeSet<_> = seen.keys().copied().filter(|other| *other != node).collect();
        if targets != agent.targets {
            self.world.connect_to(node, targets.iter().copied().map(target).collect());
            agent.targets = targets;
        }
    }
}

fn registered(nodes: &Nodes) -> RegisteredNodes {
    let register = |(index, node): (&NodeIndex, &Node)| {
        Some((node.peer?, RegisteredNode { name: format!("node{index}"), is_running: node.is_running }))
    };
    nodes.iter().filter_map(register).collect()
}
