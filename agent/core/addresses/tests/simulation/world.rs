//! Simulates machines with disks, a network, a clock and operators.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_ipam::{
    Allocation, Answer, Config, Ipam, Mode, Output, ReachablePeer, Request, RequestError, RequestId,
};
use weave_proto::addr::{address_at, position};
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::SpaceMessage;
use weave_proto::peer::ipam::IpamState;
use weave_proto::{Cidr, PeerName};
use weave_simnet::{Conditions, Disturbance, Due, IpamDisk, Named, Network};

/// How often machines update who is reachable, and compare their state with a neighbour.
const HEARTBEAT: Duration = Duration::from_millis(500);

/// Far more messages than any test needs.
const MAX_MESSAGES: u64 = 200_000;

pub(crate) const GOOD: Conditions = Conditions::reliable(Duration::from_millis(1), Duration::from_millis(20));
pub(crate) const LOSSY: Conditions =
    Conditions { lost: 0.25, doubled: 0.11, max_delay: Duration::from_millis(400), ..GOOD };
pub(crate) const MOSTLY_LOST: Conditions =
    Conditions { lost: 0.7, doubled: 0.03, max_delay: Duration::from_millis(900), ..GOOD };
pub(crate) const ALL_LOST: Conditions = Conditions { lost: 1.0, ..GOOD };

/// A machine. If it is lost, its replacement is another machine.
pub(crate) struct Machine {
    pub(crate) name: PeerName,
    pub(crate) ipam: Option<Ipam>,
    pub(crate) disk: IpamDisk,
    pub(crate) gone: bool,
    /// Allocations that were returned to a caller and not freed since.
    pub(crate) promised: BTreeMap<AttachmentKey, IpAddr>,
    /// Allocations whose address belongs to another peer now.
    pub(crate) lost: Vec<Allocation>,
    mode: Mode,
    hint: u64,
    outputs_left: Option<usize>,
}

pub(crate) struct World {
    pub(crate) machines: Vec<Machine>,
    pub(crate) network: Network<Event>,
    pub(crate) replies: BTreeMap<RequestId, Result<Answer, RequestError>>,
    pub(crate) refused: Vec<String>,
    open_requests: BTreeMap<RequestId, OpenRequest>,
    universe: Cidr,
    /// Counts requests, keys and messages.
    counter: u64,
}

struct OpenRequest {
    machine: usize,
    key: Option<AttachmentKey>,
}

#[derive(Clone)]
pub(crate) enum Event {
    Heartbeat,
    Message { from: usize, to: usize, content: Content },
}

#[derive(Clone)]
pub(crate) enum Content {
    State(Box<IpamState>),
    Directed(SpaceMessage),
}

impl World {
    pub(crate) fn new(universe: &str, seed: u64) -> Self {
        let mut network = Network::new(GOOD, seed);
        network.schedule(Duration::ZERO, Event::Heartbeat);
        Self {
            machines: Vec::new(),
            network,
            replies: BTreeMap::new(),
            refused: Vec::new(),
            open_requests: BTreeMap::new(),
            universe: universe.parse().unwrap(),
            counter: 0,
        }
    }

    pub(crate) const fn now(&self) -> Instant {
        self.network.now()
    }

    /// Partitions the mesh into these machines and all others.
    pub(crate) fn cut_off(&mut self, machines: impl IntoIterator<Item = usize>) {
        self.network.partition(vec![machines.into_iter().collect()]);
    }

    /// Adds a machine with an empty disk. Its name is random, so names and numbers have different orders.
    pub(crate) fn add(&mut self, mode: Mode) -> usize {
        let name = PeerName::from_bits(self.network.rng.random::<[u8; 6]>());
        self.machines.push(Machine {
            name,
            ipam: None,
            disk: IpamDisk::default(),
            gone: false,
            promised: BTreeMap::new(),
            lost: Vec::new(),
            mode,
            hint: 0,
            outputs_left: None,
        });
        self.machines.len() - 1
    }

    /// Starts the machine from its disk.
    pub(crate) fn start(&mut self, index: usize) {
        let seed = self.network.rng.random();
        let machine = &mut self.machines[index];
        if machine.ipam.is_some() || machine.gone {
            return;
        }
        let (me, signer) = (machine.name, Arc::new(Named(machine.name)));
        let config = Config { me, signer, range: self.universe, mode: machine.mode.clone(), alone: false };
        let ipam = Ipam::new(config, machine.disk.restore(), seed, self.network.now())
            .expect("a disk can be read again");
        let held: BTreeMap<_, _> = ipam.allocations().map(|a| (a.key.clone(), a.address)).collect();
        for (key, address) in &machine.promised {
            assert_eq!(
                held.get(key),
                Some(address),
                "{} has lost an allocation that it had confirmed",
                machine.name
            );
        }
        machine.ipam = Some(ipam);
        self.perform(index);
    }

    /// Switches the machine off. Its disk keeps what was written.
    pub(crate) fn crash(&mut self, index: usize) {
        self.machines[index].ipam = None;
        self.network.set_timer(index, None);
        self.machines[index].outputs_left = None;
    }

    /// Switches the machine off after this number of outputs.
    pub(crate) fn crash_after(&mut self, index: usize, outputs: usize) {
        self.machines[index].outputs_left = Some(outputs);
    }

    /// Cancels [`crash_after`](Self::crash_after).
    pub(crate) fn keep_power(&mut self, index: usize) {
        self.machines[index].outputs_left = None;
    }

    /// Removes the machine and its disk.
    pub(crate) fn wipe(&mut self, index: usize) {
        self.crash(index);
        self.machines[index].gone = true;
        self.machines[index].promised.clear();
    }

    pub(crate) fn request(&mut self, index: usize, request: Request) -> RequestId {
        self.counter += 1;
        let id = RequestId(self.counter);
        let machine = &mut self.machines[index];
        let Some(ipam) = &mut machine.ipam else { return id };
        let key = match &request {
            Request::Allocate { key, .. } | Request::Claim { key, .. } => Some(key.clone()),
            Request::Free { key, .. } => {
                // From here on the caller relies on nothing.
                machine.promised.remove(key);
                None
            }
            Request::FreeContainer { .. }
            | Request::KeepOnly { .. }
            | Request::Lookup { .. }
            | Request::RemovePeer { .. }
            | Request::Leave => None,
        };
        self.open_requests.insert(id, OpenRequest { machine: index, key });
        ipam.handle_request(id, request, self.network.now());
        self.perform(index);
        id
    }

    /// Requests an address for a new key.
    pub(crate) fn allocate(&mut self, index: usize) -> RequestId {
        let key = self.new_key();
        self.request(index, Request::Allocate { key, port: None })
    }

    /// Requests the address at this offset in the range for a new key.
    pub(crate) fn claim(&mut self, index: usize, offset: u8) {
        let (key, first) = (self.new_key(), self.universe.first());
        let address = address_at(position(first) + u128::from(offset), first);
        self.request(index, Request::Claim { key, address, port: None });
    }

    fn new_key(&mut self) -> AttachmentKey {
        self.counter += 1;
        AttachmentKey { container: format!("c{}", self.counter), interface: "eth0".to_owned() }
    }

    /// Lets time pass.
    pub(crate) fn pass(&mut self, span: Duration) {
        let end = self.network.now() + span;
        while let Some(due) = self.network.advance(end) {
            match due {
                Due::Event(Event::Heartbeat) => {
                    self.network.schedule(HEARTBEAT, Event::Heartbeat);
                    self.notify_neighbours();
                }
                Due::Event(Event::Message { from, to, content }) => self.deliver(from, to, content),
                Due::Timer(index) => self.wake(index),
            }
        }
    }

    /// Lets time pass until no message is on its way, for at most a second. A timer may have started an exchange just now.
    pub(crate) fn deliver_in_flight(&mut self) {
        let end = self.network.now() + Duration::from_secs(1);
        let is_message = |event: &Event| matches!(event, Event::Message { .. });
        while self.network.pending().any(is_message) && self.network.now() < end {
            self.pass(Duration::from_millis(1));
        }
    }

    /// Returns the running machines.
    pub(crate) fn up(&self) -> impl Iterator<Item = (&Machine, &Ipam)> {
        self.machines.iter().filter_map(|machine| Some((machine, machine.ipam.as_ref()?)))
    }

    fn wake(&mut self, index: usize) {
        let now = self.network.now();
        let ipam = self.machines[index].ipam.as_mut().expect("a crash removes the timer");
        ipam.handle_timeout(now);
        if let Some((next, reason)) = ipam.poll_timeout() {
            assert!(next > now, "a busy loop: {reason}");
        }
        self.perform(index);
    }

    /// Updates which peers each machine reaches. Each compares its state with one neighbour.
    fn notify_neighbours(&mut self) {
        for index in 0..self.machines.len() {
            let peers = self.neighbours(index);
            let reachable = peers.iter().map(|peer| {
                let peer = &self.machines[*peer];
                (peer.name, ReachablePeer { free: peer.hint })
            });
            let reachable: BTreeMap<PeerName, ReachablePeer> = reachable.collect();
            let Some(ipam) = &mut self.machines[index].ipam else { continue };
            ipam.handle_peers(reachable, self.network.now());
            self.perform(index);
            if !peers.is_empty() {
                let neighbour = peers[self.network.rng.random_range(0..peers.len())];
                self.compare_states(index, neighbour);
            }
        }
    }

    fn compare_states(&mut self, one: usize, other: usize) {
        let state =
            |machine: &Machine| machine.ipam.as_ref().map(|ipam| (ipam.digest(), Box::new(ipam.state())));
        let (Some((a, ours)), Some((b, theirs))) = (state(&self.machines[one]), state(&self.machines[other]))
        else {
            return;
        };
        if a != b {
            self.send(one, other, Content::State(ours));
            self.send(other, one, Content::State(theirs));
        } else if let Some(ipam) = &mut self.machines[one].ipam {
            ipam.handle_digest(b, self.network.now());
            self.perform(one);
        }
    }

    fn neighbours(&self, index: usize) -> Vec<usize> {
        let is_neighbour = |&other: &usize| {
            other != index && self.machines[other].ipam.is_some() && self.network.can_reach(index, other)
        };
        (0..self.machines.len()).filter(is_neighbour).collect()
    }

    /// Performs the machine's outputs in order, until there are no more or its power fails.
    fn perform(&mut self, index: usize) {
        self.machines[index].ipam.iter().for_each(Ipam::check_invariants);
        loop {
            let machine = &mut self.machines[index];
            if machine.outputs_left == Some(0) {
                return self.crash(index);
            }
            let Some(ipam) = &mut machine.ipam else { return };
            let Some(output) = ipam.poll_output() else {
                return self.network.set_timer(index, ipam.poll_timeout().map(|(at, _)| at));
            };
            if let Some(left) = &mut machine.outputs_left {
                *left -= 1;
            }
            self.perform_one(index, output);
        }
    }

    fn perform_one(&mut self, index: usize, output: Output) {
        match output {
            Output::Persist(ops) => ops.into_iter().for_each(|op| self.machines[index].disk.write(op)),
            Output::Gossip { state, .. } => {
                for neighbour in self.neighbours(index) {
                    self.send(index, neighbour, Content::State(state.clone()));
                }
            }
            Output::GossipTo { peer, state, .. } => self.send_to(index, peer, Content::State(state)),
            Output::Directed { to, body } => self.send_to(index, to, Content::Directed(body)),
            Output::Reply { request, result } => self.on_reply(request, result),
            Output::FreeHint(free) => self.machines[index].hint = free,
            Output::Lost(lost) => {
                let machine = &mut self.machines[index];
                machine.promised.retain(|key, _| lost.iter().all(|allocation| allocation.key != *key));
                machine.lost.extend(lost);
            }
            Output::RangesChanged | Output::Notify(_) => {}
        }
    }

    fn on_reply(&mut self, request: RequestId, result: Result<Answer, RequestError>) {
        let open = self.open_requests.remove(&request).expect("each request is answered once");
        if let (Some(key), Ok(Answer::Allocated { allocation, .. })) = (open.key, &result) {
            assert_eq!(key, allocation.key);
            self.machines[open.machine].promised.insert(key, allocation.address);
        }
        self.replies.insert(request, result);
    }

    /// Sends any state in the name of a machine.
    pub(crate) fn send_state(&mut self, from: usize, to: usize, state: IpamState) {
        self.send(from, to, Content::State(Box::new(state)));
    }

    fn send_to(&mut self, from: usize, to: PeerName, content: Content) {
        if let Some(to) = self.machines.iter().position(|machine| machine.name == to) {
            self.send(from, to, content);
        }
    }

    fn send(&mut self, from: usize, to: usize, content: Content) {
        let states = || self.up().map(|(machine, ipam)| (machine.name, ipam.state())).collect::<Vec<_>>();
        assert!(self.counter < MAX_MESSAGES, "machines answer each other without end: {:?}", states());
        let delay = self.network.delay();
        if self.network.send(delay, Event::Message { from, to, content }) != Some(Disturbance::Lost) {
            self.counter += 1;
        }
    }

    fn deliver(&mut self, from: usize, to: usize, content: Content) {
        if !self.network.can_reach(from, to) {
            return;
        }
        let name = self.machines[from].name;
        let Some(ipam) = &mut self.machines[to].ipam else { return };
        let result = match content {
            Content::State(state) => ipam.handle_gossip(name, *state, self.network.now()),
            Content::Directed(body) => ipam.handle_directed(name, body, self.network.now()),
        };
        self.refused.extend(result.err().map(|rejected| rejected.to_string()));
        self.perform(to);
    }
}

impl Machine {
    /// Returns the allocated addresses, from memory or from the disk.
    pub(crate) fn held(&self) -> BTreeSet<IpAddr> {
        match &self.ipam {
            Some(ipam) => ipam.allocations().map(|allocation| allocation.address).collect(),
            None => self.disk.allocations.values().map(|allocation| allocation.address).collect(),
        }
    }

    /// Sets the mode for the next start.
    pub(crate) fn set_mode(&mut self, mode: Mode) {
        self.mode = mode;
    }

    /// Returns the machine's state, from memory or from the disk.
    pub(crate) fn state(&self) -> Option<IpamState> {
        self.ipam.as_ref().map(Ipam::state).or_else(|| self.disk.state.clone())
    }
}
