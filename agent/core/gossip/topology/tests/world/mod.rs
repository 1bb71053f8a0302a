//! Connects many topologies by a simulated network with a virtual clock.
#![expect(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::peer::{
    Advertisement, Features, Hello, IpamUnicast, Message, PodAddress, Refusal, SUPPORTED_VERSIONS,
    SpaceMessage, WireVersion,
};
use weave_proto::{Nickname, PeerKey, PeerName, PeerUid};
use weave_simnet::{Conditions, Due, Named, Network, Stream};
use weave_topology::{
    Config, DialId, Direction, LinkId, LinkUp, LookupError, Notice, Output, Reason, SavedPeer, Target,
    Topology,
};

const RELIABLE: Conditions = Conditions::reliable(Duration::from_micros(200), Duration::from_millis(5));
/// The time after which a dead link or an unanswered dial fails.
const LINK_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which a condition is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of timeouts that one topology handles at the same time. More is a busy loop.
const MAX_WAKES: usize = 20;

pub(crate) struct Node {
    pub topology: Option<Topology>,
    pub addr: SocketAddr,
    pub uid: u64,
    pub key: u8,
    hello: Option<Hello>,
    pub options: Options,
    /// The peers in its store.
    known: BTreeMap<PeerName, SavedPeer>,
    pub dials: Vec<(Instant, SocketAddr)>,
    pub refusals: Vec<Refusal>,
    pub notices: Vec<Notice>,
    pub received: Vec<IpamUnicast>,
    /// The announced pods with their peers.
    pub pods: Vec<(PeerName, Vec<PodAddress>)>,
    pub sent: usize,
    /// How many announcements of pods it has sent or forwarded.
    pub announcements: usize,
    last_wake: Option<Instant>,
    /// The number of timeouts at `last_wake`.
    wakes: usize,
}

#[derive(Clone, Default)]
pub(crate) struct Options {
    pub targets: Vec<usize>,
    /// The targets are names.
    pub by_name: bool,
    pub no_discovery: bool,
    pub conn_limit: Option<usize>,
    pub range: Option<&'static str>,
    /// By default, the supported versions.
    pub wire: Option<(WireVersion, WireVersion)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct End {
    node: usize,
    uid: u64,
    link: LinkId,
}

struct Wire {
    ends: [End; 2],
    open: bool,
    /// The stream to each end.
    streams: [Stream; 2],
}

#[derive(Clone)]
enum Event {
    Up { node: usize, uid: u64, up: Box<LinkUp>, wire: usize },
    Failed { node: usize, uid: u64, dial: DialId, reason: Reason },
    Deliver { wire: usize, to: usize, message: Message },
    Down { wire: usize, at: usize, reason: Reason },
}

pub(crate) struct World {
    pub nodes: Vec<Node>,
    network: Network<Event>,
    /// The addresses in the DNS.
    names: Vec<SocketAddr>,
    wires: Vec<Wire>,
    ends: BTreeMap<(usize, u64, LinkId), (usize, usize)>,
    next_link: u64,
}

pub(crate) fn name(number: u8) -> PeerName {
    // The order of names differs from that of the numbers, as with hashes.
    PeerName::from_bits([2, number.wrapping_mul(167).wrapping_add(91), 0, 0, 0, number])
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            nodes: Vec::new(),
            network: Network::new(RELIABLE, seed),
            names: Vec::new(),
            wires: Vec::new(),
            ends: BTreeMap::new(),
            next_link: 0,
        }
    }

    pub(crate) const fn now(&self) -> Instant {
        self.network.now()
    }

    /// Lets the network lose this share of all messages from now on.
    pub(crate) const fn lose(&mut self, share: f64) {
        self.network.conditions.lost = share;
    }

    /// Adds a node and starts it.
    pub(crate) fn add(&mut self, options: Options) -> usize {
        let at = self.nodes.len();
        let key = u8::try_from(at + 1).unwrap();
        self.nodes.push(Node {
            topology: None,
            addr: addr_of(at),
            uid: 0,
            key,
            hello: None,
            options,
            known: BTreeMap::new(),
            dials: Vec::new(),
            refusals: Vec::new(),
            notices: Vec::new(),
            received: Vec::new(),
            pods: Vec::new(),
            sent: 0,
            announcements: 0,
            last_wake: None,
            wakes: 0,
        });
        self.update_names();
        self.start(at);
        at
    }

    pub(crate) fn add_many(&mut self, count: usize, options: impl Fn(usize) -> Options) {
        for at in 0..count {
            self.add(options(at));
        }
    }

    pub(crate) fn start(&mut self, at: usize) {
        let seed = self.network.rng.random();
        let targets: Vec<Target> = self.nodes[at]
            .options
            .targets
            .iter()
            .map(|&target| {
                if self.nodes[at].options.by_name {
                    return format!("node{target}").parse().unwrap();
                }
                let addr = self.nodes.get(target).map_or_else(|| addr_of(target), |node| node.addr);
                addr.to_string().parse().unwrap()
            })
            .collect();
        let node = &mut self.nodes[at];
        node.uid += 1;
        let config = Config {
            name: name(node.key),
            key: PeerKey([node.key; 32]),
            name_of: |key| name(key.0[0]),
            signer: std::sync::Arc::new(Named(name(node.key))),
            uid: PeerUid(node.uid),
            nickname: Nickname::lossy(&format!("host{}", node.key)),
            features: Features::REQUIRED.with(Features::FASTDP),
            wire: node.options.wire.unwrap_or(SUPPORTED_VERSIONS),
            targets,
            discovery: !node.options.no_discovery,
            conn_limit: node.options.conn_limit.and_then(NonZeroUsize::new),
            port: 6783,
            range: Some(node.options.range.unwrap_or("10.32.0.0/12").parse().unwrap()),
            founders: None,
            known: node.known.values().cloned().collect(),
        };
        node.topology = Some(Topology::new(config, seed, self.network.now()));
        node.last_wake = None;
        self.perform(at);
    }

    /// Gives all nodes new addresses. The DNS still has the old ones.
    pub(crate) fn renumber(&mut self, network: u8) {
        for (at, node) in self.nodes.iter_mut().enumerate() {
            node.addr =
                SocketAddr::new(Ipv4Addr::new(198, 51, network, u8::try_from(at).unwrap()).into(), 6783);
        }
        self.break_wires(|_, _| true);
    }

    /// Updates the DNS.
    pub(crate) fn update_names(&mut self) {
        self.names = self.nodes.iter().map(|node| node.addr).collect();
    }

    /// Ends the process without closing its links.
    pub(crate) fn kill(&mut self, at: usize) {
        self.nodes[at].topology = None;
        self.network.set_timer(at, None);
        self.break_wires(|_, nodes| nodes.contains(&at));
    }

    /// Lets only nodes in a common group reach each other. The nodes that no group lists form one more.
    pub(crate) fn partition(&mut self, groups: &[&[usize]]) {
        self.network.partition(groups.iter().map(|group| group.iter().copied().collect()).collect());
        self.break_wires(|network, [one, other]| !network.can_reach(one, other));
    }

    pub(crate) fn heal(&mut self) {
        self.network.heal();
    }

    pub(crate) fn topology(&self, at: usize) -> &Topology {
        self.nodes[at].topology.as_ref().unwrap()
    }

    /// Calls a method of one topology and performs its outputs.
    pub(crate) fn with<T>(&mut self, at: usize, call: impl FnOnce(&mut Topology, Instant) -> T) -> T {
        let result = call(self.nodes[at].topology.as_mut().unwrap(), self.network.now());
        self.perform(at);
        result
    }

    pub(crate) fn run_for(&mut self, duration: Duration) {
        let end = self.network.now() + duration;
        while let Some(due) = self.network.advance(end) {
            match due {
                Due::Event(event) => self.handle(event),
                Due::Timer(at) => self.wake(at),
            }
        }
    }

    /// Runs until a condition holds, and returns how long it took. Panics if that is longer than `limit`.
    pub(crate) fn run_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> Duration {
        let (start, end) = (self.network.now(), self.network.now() + limit);
        while !condition(self) {
            assert!(self.network.now() < end, "the condition does not hold after {limit:?}");
            self.run_for(POLL_INTERVAL);
        }
        self.network.now() - start
    }

    fn wake(&mut self, at: usize) {
        let now = self.network.now();
        let node = &mut self.nodes[at];
        let reason = node.topology.as_ref().unwrap().poll_timeout().unwrap().1;
        node.wakes = if node.last_wake == Some(now) { node.wakes + 1 } else { 1 };
        node.last_wake = Some(now);
        assert!(node.wakes <= MAX_WAKES, "busy loop of node {at}: {reason}");
        node.topology.as_mut().unwrap().handle_timeout(now);
        self.perform(at);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Up { node, uid, up, wire } => {
                if !self.is_running(node, uid) || !self.wires[wire].open {
                    return;
                }
                self.with(node, |topology, now| topology.handle_link_up(*up, now));
            }
            Event::Failed { node, uid, dial, reason } => {
                if self.is_running(node, uid) {
                    self.with(node, |topology, now| topology.handle_dial_failed(dial, reason, now));
                }
            }
            Event::Deliver { wire, to, message } => {
                let end = self.wires[wire].ends[to];
                if self.wires[wire].open && self.is_running(end.node, end.uid) {
                    // The receiver may have closed the link, so an error is allowed.
                    let _result =
                        self.with(end.node, |topology, now| topology.handle_message(end.link, message, now));
                }
            }
            Event::Down { wire, at, reason } => {
                let end = self.wires[wire].ends[at];
                if self.is_running(end.node, end.uid) {
                    self.with(end.node, |topology, now| topology.handle_link_down(end.link, reason, now));
                }
            }
        }
    }

    fn is_running(&self, node: usize, uid: u64) -> bool {
        self.nodes[node].uid == uid && self.nodes[node].topology.is_some()
    }

    fn perform(&mut self, at: usize) {
        let mut resolved = Vec::new();
        while let Some(output) = self.nodes[at].topology.as_mut().and_then(Topology::poll_output) {
            let node = &mut self.nodes[at];
            match output {
                Output::Hello(hello) => node.hello = Some(hello),
                Output::Send { link, message } => {
                    node.sent += 1;
                    node.announcements += usize::from(matches!(message, Message::PodAddresses(_)));
                    self.send(at, link, message);
                }
                Output::Dial { dial, addr } => {
                    node.dials.push((self.network.now(), addr));
                    self.dial(at, dial, addr);
                }
                Output::Close { link, refusal } => {
                    node.refusals.push(refusal.clone());
                    self.close(at, link, &refusal);
                }
                Output::PersistPeers(known) => {
                    node.known.extend(known.into_iter().map(|peer| (peer.name, peer)))
                }
                Output::Notify(notice) => node.notices.push(notice),
                Output::Space(message) => node.received.push(message),
                Output::PodAddresses { src, pods } => node.pods.push((src, pods)),
                Output::Resolve(target) => {
                    let number =
                        target.name().and_then(|name| name.strip_prefix("node")?.parse::<usize>().ok());
                    let found = number.and_then(|number| self.names.get(number)).copied();
                    let found = found
                        .map(|addr| vec![addr])
                        .ok_or_else(|| LookupError::Resolver("no such host".to_owned()));
                    resolved.push((target, found));
                }
                Output::PersistTargets(_)
                | Output::PeersChanged(_)
                | Output::KeyForgotten(_)
                | Output::LinksChanged
                | Output::IpamDiffers { .. }
                | Output::Handshake { .. }
                | Output::LinkHandshake { .. }
                | Output::RosterCheck { .. }
                | Output::Admission { .. }
                | Output::Query(_)
                | Output::Terms { .. }
                | Output::DialTcp { .. }
                | Output::Punch(_)
                | Output::Watch(..)
                | Output::PeersGivenUp(_)
                | Output::VxlanSource { .. } => {}
            }
        }
        self.network.set_timer(at, self.topology(at).poll_timeout().map(|(wake, _)| wake));
        for (target, found) in resolved {
            self.with(at, |topology, now| topology.handle_resolved(&target, found, now));
        }
    }

    fn dial(&mut self, from: usize, dial: DialId, addr: SocketAddr) {
        let uid = self.nodes[from].uid;
        let to = self.nodes.iter().position(|node| node.addr == addr && node.topology.is_some());
        let Some(to) = to.filter(|&to| self.network.can_reach(from, to)) else {
            let reason = Reason::from("no answer: is an agent running there?");
            return self.network.schedule(LINK_TIMEOUT, Event::Failed { node: from, uid, dial, reason });
        };
        let nonces: [u64; 2] = self.network.rng.random();
        let nodes = [from, to];
        let links = [LinkId(self.next_link + 1), LinkId(self.next_link + 2)];
        self.next_link += 2;
        let wire = self.wires.len();
        let ends =
            [0, 1].map(|end| End { node: nodes[end], uid: self.nodes[nodes[end]].uid, link: links[end] });
        self.wires.push(Wire { ends, open: true, streams: Default::default() });
        for end in [0, 1] {
            let (me, other) = (nodes[end], nodes[1 - end]);
            let hello = self.nodes[other].hello.clone().unwrap();
            let up = Box::new(LinkUp {
                is_tcp: false,
                link: links[end],
                dial: (end == 0).then_some(dial),
                direction: if end == 0 { Direction::Outbound } else { Direction::Inbound },
                addr: self.nodes[other].addr,
                local: Some(self.nodes[me].addr),
                key: PeerKey([self.nodes[other].key; 32]),
                nonce: nonces[end],
                hello: Hello { nonce: nonces[1 - end], ..hello },
            });
            self.ends.insert((me, ends[end].uid, links[end]), (wire, end));
            // The handshake takes a round trip, and no message arrives before its end.
            let delay = self.network.delay() + self.network.delay();
            let delay = self.wires[wire].streams[end].keep_order(self.network.now(), delay);
            self.network.schedule(delay, Event::Up { node: me, uid: ends[end].uid, up, wire });
        }
    }

    fn send(&mut self, from: usize, link: LinkId, message: Message) {
        let Some(&(wire, end)) = self.ends.get(&(from, self.nodes[from].uid, link)) else {
            panic!("node {from} sends on an unknown link")
        };
        let to = 1 - end;
        let delay = self.network.delay_in(&mut self.wires[wire].streams[to]);
        self.network.send(delay, Event::Deliver { wire, to, message });
    }

    fn close(&mut self, from: usize, link: LinkId, refusal: &Refusal) {
        let Some(&(wire, end)) = self.ends.get(&(from, self.nodes[from].uid, link)) else {
            panic!("node {from} closes an unknown link")
        };
        let to = 1 - end;
        let reason =
            Reason { text: format!("the other side refused: {}", refusal.text), ..Reason::from(refusal) };
        let delay = self.network.delay_in(&mut self.wires[wire].streams[to]);
        self.network.schedule(delay, Event::Down { wire, at: to, reason });
    }

    /// Breaks the open connections between pairs of nodes for which `is_broken` returns true.
    fn break_wires(&mut self, is_broken: impl Fn(&Network<Event>, [usize; 2]) -> bool) {
        for wire in 0..self.wires.len() {
            if self.wires[wire].open && is_broken(&self.network, self.wires[wire].ends.map(|end| end.node)) {
                self.wires[wire].open = false;
                for at in [0, 1] {
                    let reason = Reason::from("the connection has timed out");
                    self.network.schedule(LINK_TIMEOUT, Event::Down { wire, at, reason });
                }
            }
        }
    }

    /// Returns the number of dials of all nodes.
    pub(crate) fn dials(&self) -> usize {
        self.nodes.iter().map(|node| node.dials.len()).sum()
    }

    /// Returns the number of messages that all nodes have sent.
    pub(crate) fn sent(&self) -> usize {
        self.nodes.iter().map(|node| node.sent).sum()
    }

    /// Returns whether each of these nodes reaches all others and has their newest advertisements.
    pub(crate) fn agree(&self, among: &[usize]) -> bool {
        let newest: BTreeMap<PeerName, &Advertisement> = among
            .iter()
            .map(|&at| self.topology(at).own_advertisement())
            .map(|advertisement| (advertisement.name, advertisement))
            .collect();
        among.iter().all(|&at| {
            newest.iter().all(|(&name, &advertisement)| {
                self.topology(at).is_reachable(name)
                    && self.topology(at).peer(name).is_some_and(|view| view.advertisement == advertisement)
            })
        })
    }

    /// Returns the running nodes.
    pub(crate) fn all(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|&at| self.nodes[at].topology.is_some()).collect()
    }

    pub(crate) fn links(&self, at: usize) -> usize {
        self.topology(at).own_advertisement().links.len()
    }

    /// Panics if the two ends of a pair use different links.
    pub(crate) fn assert_ends_agree(&self) {
        for &at in &self.all() {
            for other in self.all() {
                let link = self.topology(at).link_to(name(self.nodes[other].key));
                let back = self.topology(other).link_to(name(self.nodes[at].key));
                let wire = |node: usize, link: Option<(LinkId, SocketAddr)>| {
                    link.map(|(link, _)| self.ends[&(node, self.nodes[node].uid, link)].0)
                };
                assert_eq!(wire(at, link), wire(other, back), "nodes {at} and {other}");
            }
        }
    }

    /// Returns whether the links connect all running nodes.
    pub(crate) fn is_connected(&self) -> bool {
        let all = self.all();
        let mut joined: Vec<usize> = all.iter().copied().take(1).collect();
        let mut at = 0;
        while let Some(&one) = joined.get(at) {
            let others = all.iter().filter(|&&other| {
                let (mine, theirs) = (name(self.nodes[one].key), name(self.nodes[other].key));
                self.topology(one).link_to(theirs).is_some() && self.topology(other).link_to(mine).is_some()
            });
            let new: Vec<usize> = others.copied().filter(|other| !joined.contains(other)).collect();
            joined.extend(new);
            at += 1;
        }
        joined.len() == all.len()
    }

    /// Returns the number of hops from one node to another. `None` if the next hops end or form a loop.
    pub(crate) fn hops(&self, from: usize, to: usize) -> Option<usize> {
        let (mut at, mut hops, end) = (from, 0, name(self.nodes[to].key));
        while at != to {
            let next = self.topology(at).next_hop(end)?;
            at = self.nodes.iter().position(|node| name(node.key) == next)?;
            hops += 1;
            if hops > self.nodes.len() {
                return None;
            }
        }
        Some(hops)
    }
}

fn addr_of(number: usize) -> SocketAddr {
    let last = u8::try_from(number + 1).unwrap();
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, last)), 6783)
}

pub(crate) fn message(src: PeerName, dst: PeerName) -> IpamUnicast {
    IpamUnicast { src, dst, hops_left: IpamUnicast::MAX_HOPS, body: SpaceMessage::Denied { token: 0 } }
}
