//! The simulated network and its machines.

mod faults;
mod hostile;
mod members;
mod paths;
mod run;
mod sites;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::{NonZeroU16, NonZeroUsize};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_control_plane::{
    Config, ControlPlane, NodeSnapshot, Output, QueryId, QueryResult, Question, Roster, RosterStep,
    UnlinkedPeer,
};
use weave_ipam::{Answer, Mode, Request, RequestError, RequestId};
use weave_paths::{EncryptionPolicy, Method, ProbeReply, Transport};
use weave_proto::codec::{Encoder, Framer};
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::containers::ContainerListing;
use weave_proto::peer::directory::{Directory, Entries, ListedPeer, Listing};
use weave_proto::peer::labels::NodeLabels;
use weave_proto::peer::query::MAX_ANSWER;
use weave_proto::peer::{Features, Hello, MeshHandshake, Message, PodAddress, SUPPORTED_VERSIONS};
use weave_proto::{Cidr, PeerKey, PeerName, PeerUid};
pub use weave_simnet::NodeIndex;
use weave_simnet::{Conditions, Named, Network, Stream};
use weave_topology::{DialId, LinkId, PortState, Reason, Target};

pub use self::faults::Fault;
pub(crate) use self::paths::probe_bytes;
pub use self::sites::{Access, QUIET_LINK_TIMEOUT};
use crate::Disk;

/// Time until both ends detect a dead link, as with the real transport.
pub const DEAD_LINK_TIMEOUT: Duration = Duration::from_secs(3);

const RELIABLE: Conditions = Conditions::reliable(Duration::from_micros(100), Duration::from_millis(20));

/// An event in the simulation.
#[derive(Debug, Clone)]
pub enum Step {
    /// A container requests an address.
    Allocate(NodeIndex, String),
    /// The node announces a new pod to all peers.
    Announce(NodeIndex, PodAddress),
    /// A container is deleted.
    Free(NodeIndex, String),
    /// The peer crashes after this number of outputs.
    CrashAfter(NodeIndex, usize),
    /// The peer starts from its disk.
    Start(NodeIndex),
    /// The peer loses its disk, so the next start creates a new peer.
    Wipe(NodeIndex),
    /// Only peers in a common group reach each other. The peers that no group lists form one more.
    Partition(Vec<BTreeSet<NodeIndex>>),
    /// All peers reach each other.
    Heal,
    /// All transports between all peers are up.
    TransportsUp,
    /// The pods of each peer send packets to all peers.
    Traffic,
    /// Packets from the first node to the second are lost with this method.
    BlockMethod(NodeIndex, NodeIndex, Method),
    /// They arrive again.
    UnblockMethod(NodeIndex, NodeIndex, Method),
    /// On the first node, the operator removes the second one for good.
    Remove(NodeIndex, NodeIndex),
    /// The node's clock jumps ahead, as after a suspension.
    JumpClock(NodeIndex, Duration),
    /// This percentage of probes and messages is lost, doubled or overtaken. Only gossip and messages that peers forward are
    /// affected, because a link delivers the others reliably.
    Disturb(u32),
    /// The links between two nodes break.
    BreakLinks(NodeIndex, NodeIndex),
    /// The node's disk becomes full. An agent does not start with it.
    FillDisk(NodeIndex),
    /// The disk has room again.
    FreeDisk(NodeIndex),
    /// The second machine is switched off, and gets a copy of the first one's disk.
    CloneDisk(NodeIndex, NodeIndex),
    /// Time passes.
    Wait(Duration),
}

#[derive(Clone)]
enum Event {
    /// A connection attempt reaches its target, if it exists.
    Dialled { from: NodeIndex, incarnation: u64, dial: DialId, to: SocketAddr, is_tcp: bool },
    /// A message arrives on a link.
    Message { link: u64, to: NodeIndex, message: Box<Message> },
    /// The reply to a probe arrives.
    ProbeReply { at: NodeIndex, incarnation: u64, reply: ProbeReply },
    /// The port test of a link ends.
    PortTested { link: LinkId, at: NodeIndex, state: PortState },
    /// An end of a link detects that the link is dead.
    Dead { link: LinkId, at: NodeIndex, reason: Reason },
}

/// A working link with its ids at both ends.
struct Link {
    ends: [(NodeIndex, LinkId); 2],
    is_ipv6: bool,
    /// The stream from each end.
    streams: [Stream; 2],
    /// What encodes the messages of each end, and what decodes them at the other.
    codecs: [(Encoder, Framer); 2],
}

/// The configuration of an agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    /// What its data plane supports.
    pub features: Features,
    /// What it requires of packets between nodes.
    pub encryption: EncryptionPolicy,
    /// The soft limit of its links.
    pub conn_limit: Option<NonZeroUsize>,
}

impl Default for Setup {
    fn default() -> Self {
        Self { features: Features::FASTDP, encryption: EncryptionPolicy::default(), conn_limit: None }
    }
}

/// A machine: its disk, and its agent while it runs.
pub struct Machine {
    /// The address of its agent.
    pub addr: SocketAddr,
    /// Its store.
    pub disk: Disk,
    /// How its agent gets the first split.
    pub mode: Mode,
    /// The targets of its agent.
    pub targets: Vec<Target>,
    /// The configuration of its agent.
    pub setup: Setup,
    /// How many allocations it has lost to other peers.
    pub lost: usize,
    /// How many bytes of messages were sent to it.
    pub received: u64,
    /// How many snapshots its agents have published.
    pub snapshots: u64,
    /// The bytes in both directions with all headers, but without keep-alives.
    line_bytes: u64,
    key: PeerKey,
    agent: Option<Agent>,
    wiped: u16,
    /// How far its clock has jumped.
    clock_ahead: Duration,
    is_disk_full: bool,
}

impl Machine {
    /// Returns the configuration and the stored state with which its agent starts.
    pub(crate) fn config(&self, at: NodeIndex, range: Cidr) -> Config {
        let me = name(&self.key);
        let targets = self.disk.targets.clone().unwrap_or_else(|| self.targets.clone());
        let founders = match self.mode {
            Mode::Consensus { founders } => founders.map(NonZeroU16::get),
            Mode::Seed(_) | Mode::Decided(_) | Mode::Observer | Mode::Join(_) => None,
        };
        let known = self.disk.peers.values().cloned().collect();
        Config {
            topology: weave_topology::Config {
                name: me,
                key: self.key,
                name_of: name,
                signer: Arc::new(Named(me)),
                uid: PeerUid(self.disk.starts),
                nickname: members::nickname(at),
                features: self.setup.features,
                wire: SUPPORTED_VERSIONS,
                targets: targets.clone(),
                discovery: true,
                conn_limit: self.setup.conn_limit,
                port: PORT,
                range: Some(range),
                founders,
                known,
            },
            ipam: weave_ipam::Config {
                me,
                signer: Arc::new(Named(me)),
                range,
                mode: self.mode.clone(),
                alone: targets.is_empty(),
            },
            restored: self.disk.ipam.restore(),
            encryption: self.setup.encryption.clone(),
            paths: self.disk.paths.values().copied().collect(),
            outside: self.disk.outside.clone(),
            trust: self.disk.trust.clone(),
            members: self.members_config(),
        }
    }
}

struct Agent {
    control_plane: ControlPlane,
    hello: Option<Hello>,
    links: BTreeMap<LinkId, u64>,
    waiting: BTreeMap<RequestId, AttachmentKey>,
    crash_after: Option<usize>,
    /// The outputs that wait until the disk has room.
    held_back: Vec<Output>,
    snapshot: Option<NodeSnapshot>,
    /// The last published peers without a link.
    unlinked: Vec<UnlinkedPeer>,
    /// The transports that [`World::report_transports`] has reported as up.
    transports: BTreeSet<(PeerName, Transport)>,
    /// The peers with links and with keys at that time. `None` after a new snapshot.
    reported: Option<(Vec<PeerName>, Vec<PeerName>)>,
    /// Messages from other data planes.
    messages: Vec<(PeerName, MeshHandshake)>,
    /// The announced pods of other nodes.
    pods: Vec<PodAddress>,
    directory: Directory,
    /// The results of its queries.
    query_results: Vec<QueryResult>,
}

/// What the peers have sent and stored so far.
#[derive(Debug, Clone, Default)]
pub struct TrafficCost {
    /// Number of messages and their bytes, by kind.
    pub sent: BTreeMap<&'static str, (u64, u64)>,
    /// Number of probes and replies, and their bytes with all headers.
    pub probes: (u64, u64),
    /// Number of connection attempts.
    pub dials: u64,
    /// Number of transactions.
    pub commits: u64,
}

impl TrafficCost {
    /// Returns the bytes of all messages.
    pub fn bytes(&self) -> u64 {
        self.sent.values().map(|(_, bytes)| bytes).sum()
    }
}

/// All machines and the network between them. The [`crate::invariants`] are checked after every step.
pub struct World {
    network: Network<Event>,
    range: Cidr,
    machines: Vec<Machine>,
    links: BTreeMap<u64, Link>,
    /// How each machine is connected. All are public by default.
    pub access: fn(NodeIndex) -> Access,
    quiet_ends: BTreeSet<LinkId>,
    /// When a machine behind NAT has last sent to an address.
    nat_flows: BTreeMap<(NodeIndex, SocketAddr), Instant>,
    /// A machine that sends modified copies of its messages.
    pub hostile: Option<NodeIndex>,
    /// The blocked methods, by sender and receiver.
    blocked: BTreeSet<(NodeIndex, NodeIndex, Method)>,
    /// The machines that have handled an event since the invariants were last checked.
    pub(crate) unchecked: BTreeSet<NodeIndex>,
    /// How often each fault has occurred.
    pub faults: BTreeMap<Fault, u64>,
    /// Numbers the links and the requests.
    counter: u64,
    /// Numbers the keys of invitations.
    invitations: u16,
    /// When the wall clocks showed zero.
    began: Instant,
    /// What was sent and stored so far.
    pub cost: TrafficCost,
    /// The answers to requests, in order.
    pub answers: VecDeque<(NodeIndex, AttachmentKey, Result<Answer, RequestError>)>,
}

impl World {
    /// Creates a world without machines.
    pub fn new(range: Cidr, seed: u64) -> Self {
        let network = Network::new(RELIABLE, seed);
        Self {
            began: network.now(),
            network,
            range,
            machines: Vec::new(),
            links: BTreeMap::new(),
            access: |_| Access::Public,
            quiet_ends: BTreeSet::new(),
            nat_flows: BTreeMap::new(),
            hostile: None,
            blocked: BTreeSet::new(),
            unchecked: BTreeSet::new(),
            faults: BTreeMap::new(),
            counter: 0,
            invitations: 0,
            cost: TrafficCost::default(),
            answers: VecDeque::new(),
        }
    }

    /// Creates `count` machines that expect this number of founders. All others connect to the first one.
    pub fn with_founders(count: usize, founders: u16, seed: u64) -> Self {
        let range = Cidr::new(Ipv4Addr::new(10, 32, 0, 0).into(), 22).unwrap_or_else(|_| unreachable!());
        let mut world = Self::new(range, seed);
        for node in 0..count {
            let targets = if node == 0 { Vec::new() } else { vec![target(0)] };
            world.add(Mode::Consensus { founders: NonZeroU16::new(founders) }, targets);
        }
        world
    }

    /// Returns the virtual time.
    pub const fn now(&self) -> Instant {
        self.network.now()
    }

    /// Returns the delays and losses of the network, to change them.
    pub const fn conditions(&mut self) -> &mut Conditions {
        &mut self.network.conditions
    }

    /// Adds a machine that is not started.
    pub fn add(&mut self, mode: Mode, targets: Vec<Target>) -> NodeIndex {
        let node = self.machines.len();
        self.machines.push(Machine {
            addr: addr(node),
            disk: Disk::default(),
            mode,
            targets,
            setup: Setup::default(),
            lost: 0,
            received: 0,
            snapshots: 0,
            line_bytes: 0,
            key: key(node, 0),
            agent: None,
            wiped: 0,
            clock_ahead: Duration::ZERO,
            is_disk_full: false,
        });
        node
    }

    /// Sets the targets from the next start on.
    pub fn set_targets(&mut self, node: NodeIndex, targets: Vec<Target>) {
        self.machines[node].targets = targets;
    }

    /// Sets how the agent gets the first split, from the next start on.
    pub fn set_mode(&mut self, node: NodeIndex, mode: Mode) {
        self.machines[node].mode = mode;
    }

    /// Puts a new machine on the same side of a partition as another one.
    pub fn place_next_to(&mut self, new: NodeIndex, other: NodeIndex) {
        self.network.place_next_to(new, other);
    }

    /// Sets the agent's configuration from the next start on.
    pub fn configure(&mut self, node: NodeIndex, setup: Setup) {
        self.machines[node].setup = setup;
    }

    /// Returns a machine.
    pub fn machine(&self, node: NodeIndex) -> &Machine {
        &self.machines[node]
    }

    /// Returns the name of a machine's present peer.
    pub fn name_of(&self, node: NodeIndex) -> PeerName {
        name(&self.machines[node].key)
    }

    /// Switches a machine off, and replaces its disk by an earlier copy.
    pub fn roll_back(&mut self, node: NodeIndex, disk: Disk) {
        self.crash(node);
        if disk.ipam.state != self.machines[node].disk.ipam.state {
            self.count(Fault::RolledBackRing);
        }
        self.machines[node].disk = disk;
    }

    /// Switches a machine off, and gives it an empty disk and a second key with the name of the `victim`.
    pub fn give_rival_key(&mut self, node: NodeIndex, victim: NodeIndex) {
        self.wipe(node);
        let PeerKey(mut bytes) = self.machines[victim].key;
        // The name does not depend on the last byte.
        bytes[31] = 1;
        self.machines[node].key = PeerKey(bytes);
    }

    /// Returns the range that the peers share.
    pub const fn range(&self) -> Cidr {
        self.range
    }

    /// Returns all machines.
    pub fn nodes(&self) -> std::ops::Range<NodeIndex> {
        0..self.machines.len()
    }

    /// Returns the control plane of a machine, if its agent runs.
    pub fn control_plane(&self, node: NodeIndex) -> Option<&ControlPlane> {
        self.machines[node].agent.as_ref().map(|agent| &agent.control_plane)
    }

    /// Returns the pods that an agent has learned from announcements of other nodes.
    pub fn announced_pods(&self, node: NodeIndex) -> &[PodAddress] {
        self.machines[node].agent.as_ref().map_or(&[], |agent| &agent.pods)
    }

    /// Sets the labels of an agent's containers.
    pub fn set_labels(&mut self, node: NodeIndex, labels: NodeLabels) {
        self.drive(node, |control_plane, now| control_plane.set_labels(labels, now));
    }

    /// Gives an agent the listings of labels that its last run has saved.
    pub fn restore_labels(&mut self, node: NodeIndex, listings: Vec<Listing<NodeLabels>>) {
        self.drive(node, |control_plane, now| control_plane.restore_labels(listings, now));
    }

    /// Sets the records of an agent's containers.
    pub fn set_containers(&mut self, node: NodeIndex, listing: ContainerListing) {
        self.drive(node, |control_plane, now| control_plane.set_containers(listing, now));
    }

    /// Gives an agent the listings of containers that its last run has saved.
    pub fn restore_containers(&mut self, node: NodeIndex, listings: Vec<Listing<ContainerListing>>) {
        self.drive(node, |control_plane, now| control_plane.restore_containers(listings, now));
    }

    /// Sets the names and groups of an agent.
    pub fn set_entries(&mut self, node: NodeIndex, entries: Entries) {
        self.drive(node, |control_plane, now| control_plane.set_entries(entries, now));
    }

    /// Returns what an agent has published of another peer's listing.
    pub fn listed(&self, at: NodeIndex, owner: NodeIndex) -> Option<&ListedPeer> {
        self.machines[at].agent.as_ref()?.directory.get(&self.name_of(owner))
    }

    /// Sends a query from one agent to another, and returns the result after at most a minute. The other agent answers at once.
    pub fn ask(&mut self, from: NodeIndex, to: NodeIndex, text: &str) -> Option<QueryResult> {
        let (peer, text) = (name(&self.machines[to].key), text.to_owned());
        let end = self.now() + Duration::from_secs(60);
        let id = QueryId(self.network.rng.random());
        let question = Question { id, peer, text, timeout: Duration::from_secs(50), max_answer: MAX_ANSWER };
        self.drive(from, |control_plane, now| control_plane.ask(question, now));
        loop {
            let result = self.machines[from].agent.as_mut()?.query_results.pop();
            if result.is_some() || self.now() >= end {
                return result;
            }
            self.step(Step::Wait(Duration::from_millis(100)));
        }
    }

    /// Returns the number of links that an agent has.
    pub fn links(&self, node: NodeIndex) -> usize {
        self.machines[node].agent.as_ref().map_or(0, |agent| agent.links.len())
    }

    /// Returns whether the network connects two machines.
    pub fn can_reach(&self, a: NodeIndex, b: NodeIndex) -> bool {
        self.network.can_reach(a, b)
    }

    /// Performs a step and checks the invariants.
    pub fn step(&mut self, step: Step) {
        match step {
            Step::Allocate(at, container) => {
                self.request(at, container, |key| Request::Allocate { key, port: None });
            }
            Step::Free(at, container) => {
                self.request(at, container, |key| Request::Free { key, generation: None });
            }
            Step::Announce(at, pod) => {
                self.drive(at, |control_plane, now| control_plane.announce_pods(vec![pod], now))
            }
            Step::CrashAfter(at, outputs) => {
                if let Some(agent) = &mut self.machines[at].agent {
                    agent.crash_after = Some(outputs);
                }
                if outputs == 0 {
                    self.crash(at);
                }
            }
            Step::Start(at) => self.start(at),
            Step::Wipe(at) => self.wipe(at),
            Step::Partition(groups) => {
                self.network.partition(groups);
                self.cut_links();
            }
            Step::Heal => self.network.heal(),
            Step::TransportsUp => self.start_transports(),
            Step::Traffic => self.send_traffic(),
            Step::BlockMethod(from, to, method) => {
                self.blocked.insert((from, to, method));
            }
            Step::UnblockMethod(from, to, method) => {
                self.blocked.remove(&(from, to, method));
            }
            Step::Remove(at, peer) => self.request_removal(at, self.name_of(peer)),
            Step::JumpClock(at, time) => {
                self.machines[at].clock_ahead += time;
                self.drive(at, ControlPlane::handle_timeout);
                self.count(Fault::ClockJump);
            }
            Step::Disturb(percent) => self.disturb(percent),
            Step::BreakLinks(a, b) => self.break_links(a, b),
            Step::FillDisk(at) => self.machines[at].is_disk_full = true,
            Step::FreeDisk(at) => self.free_disk(at),
            Step::CloneDisk(from, to) => {
                self.crash(to);
                self.machines[to].disk = self.machines[from].disk.clone();
                self.machines[to].key = self.machines[from].key;
            }
            Step::Wait(time) => self.run_until(self.now() + time),
        }
        crate::invariants::check(self);
        self.unchecked.clear();
    }

    /// Lets an agent request the removal of a peer, whose machine may have another peer by now.
    pub fn request_removal(&mut self, at: NodeIndex, peer: PeerName) {
        self.request(at, format!("rm-{peer}"), |_| Request::RemovePeer { peer });
    }

    /// Lets a container request a fixed address.
    pub fn claim(&mut self, at: NodeIndex, container: String, address: IpAddr) {
        self.request(at, container, |key| Request::Claim { key, address, port: None });
    }

    /// Passes the cluster's roster of outside machines to an agent. Returns `None` if the agent does not run.
    pub fn sync_roster(
        &mut self,
        at: NodeIndex,
        stored: Option<&Roster>,
        peers: BTreeSet<PeerName>,
    ) -> Option<RosterStep> {
        let mut step = None;
        self.drive(at, |control_plane, now| step = Some(control_plane.sync_roster(stored, peers, now)));
        step
    }

    /// Replaces the targets of a running agent.
    pub fn connect_to(&mut self, at: NodeIndex, targets: Vec<Target>) {
        self.drive(at, |control_plane, now| control_plane.replace_targets(targets, now));
    }

    fn request(&mut self, at: NodeIndex, container: String, make: impl FnOnce(AttachmentKey) -> Request) {
        self.counter += 1;
        let id = RequestId(self.counter);
        let key = AttachmentKey { container, interface: "eth0".to_owned() };
        let Some(agent) = &mut self.machines[at].agent else { return };
        agent.waiting.insert(id, key.clone());
        self.drive(at, |control_plane, now| control_plane.handle_request(id, make(key), now));
    }

    pub(crate) fn start(&mut self, at: NodeIndex) {
        let (range, now, seed) = (self.range, self.clock(at), self.network.rng.random());
        let machine = &mut self.machines[at];
        if machine.agent.is_some() || machine.is_disk_full {
            return;
        }
        machine.disk.starts += 1;
        if machine.disk.ipam.restore().heir_of(name(&machine.key)).is_some() {
            machine.wiped += 1;
            machine.take_successor_key(key(at, machine.wiped));
        }
        let mut config = machine.config(at, range);
        config.members.is_enabled = true;
        if (self.access)(at).has_ipv6_firewall() {
            config.topology.targets.extend(machine.targets.iter().filter_map(sites::ipv6_target));
        }
        if (self.access)(at) == Access::TcpOnly {
            config.topology.targets.extend(machine.targets.iter().map(|target| target.with_tcp_port(PORT)));
        }
        let mut control_plane =
            ControlPlane::new(config, seed, now).unwrap_or_else(|error| panic!("node{at} starts: {error}"));
        control_plane.set_wall_clock((now - self.began).as_secs(), now);
        machine.agent = Some(Agent {
            control_plane,
            hello: None,
            links: BTreeMap::new(),
            waiting: BTreeMap::new(),
            crash_after: None,
            held_back: Vec::new(),
            snapshot: None,
            unlinked: Vec::new(),
            transports: BTreeSet::new(),
            reported: None,
            messages: Vec::new(),
            pods: Vec::new(),
            directory: Directory::new(),
            query_results: Vec::new(),
        });
        self.perform(at);
    }

    fn crash(&mut self, at: NodeIndex) {
        let Some(agent) = self.machines[at].agent.take() else { return };
        if !agent.held_back.is_empty() {
            self.count(Fault::CrashWithUnwrittenChanges);
        }
        self.network.set_timer(at, None);
        agent.links.into_values().for_each(|link| self.time_out_link(link));
    }

    /// Returns the time on a machine's clock.
    pub(crate) fn clock(&self, at: NodeIndex) -> Instant {
        self.now() + self.machines[at].clock_ahead
    }

    fn links_between(&self, a: NodeIndex, b: NodeIndex) -> Vec<u64> {
        let joins = |id: &u64| {
            self.links.get(id).is_some_and(|link| a != b && link.ends.iter().any(|end| end.0 == b))
        };
        self.machines[a].agent.iter().flat_map(|agent| agent.links.values().copied()).filter(joins).collect()
    }

    fn wipe(&mut self, at: NodeIndex) {
        self.crash(at);
        let machine = &mut self.machines[at];
        machine.wiped += 1;
        machine.key = key(at, machine.wiped);
        machine.disk = Disk::default();
    }

    /// Ends the links between machines that do not reach each other.
    fn cut_links(&mut self) {
        let cut = self.links.iter().filter(|(_, link)| !self.can_reach(link.ends[0].0, link.ends[1].0));
        let cut: Vec<u64> = cut.map(|(&id, _)| id).collect();
        if !cut.is_empty() {
            self.count(Fault::Partition);
        }
        cut.into_iter().for_each(|link| self.time_out_link(link));
    }

    /// Ends a link. Its messages are lost, and both ends detect this later.
    fn kill_link(&mut self, id: u64, reason: &Reason, detected_after: Duration) {
        for (at, link) in self.links.remove(&id).into_iter().flat_map(|link| link.ends) {
            self.network.schedule(detected_after, Event::Dead { link, at, reason: reason.clone() });
        }
    }
}

/// The port of all agents.
const PORT: u16 = 6783;

/// Returns the two bytes that identify a machine in its address and its keys.
fn number(node: NodeIndex) -> [u8; 2] {
    u16::try_from(node + 1).unwrap_or(u16::MAX).to_be_bytes()
}

/// Returns an address in the range for benchmarks (RFC 2544).
pub(crate) fn addr(node: NodeIndex) -> SocketAddr {
    let [high, low] = number(node);
    (Ipv4Addr::new(198, 18, high, low), PORT).into()
}

/// Returns a machine's address as a target.
pub fn target(node: NodeIndex) -> Target {
    addr(node).to_string().parse().unwrap_or_else(|_| unreachable!("an address is a target"))
}

/// Returns a unique key for a machine with this number of wipes.
pub(crate) fn key(node: NodeIndex, wiped: u16) -> PeerKey {
    let mut bytes = [0; 32];
    bytes[0] = 0x02;
    bytes[3..5].copy_from_slice(&wiped.to_be_bytes());
    [bytes[2], bytes[5]] = number(node);
    PeerKey(bytes)
}

pub(crate) fn name(key: &PeerKey) -> PeerName {
    PeerName::from_digest(&key.0)
}
