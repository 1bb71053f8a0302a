//! One whole control plane, to which a neighbour describes a mesh that does not run. It needs no memory for the other control planes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use weave_control_plane::{ControlPlane, Output};
use weave_ipam::Mode;
use weave_paths::{Method, ProbeReply, Transport, TransportEvent};
use weave_proto::addr::{address_at, position};
use weave_proto::codec::{advertisement_text, encode};
use weave_proto::peer::checkpoint::{Base, Checkpoint, CheckpointState, Owner, SignedCheckpoint};
use weave_proto::peer::ipam::{Founding, IpamPhase, UniverseState};
use weave_proto::peer::{
    AdvertisedLink, Advertisement, AdvertisementSignature, GossipVersion, Hello, IpamState, Message,
    SUPPORTED_VERSIONS, Signer,
};
use weave_proto::{Cidr, Nickname, PeerName};
use weave_simnet::Named;
use weave_topology::{Direction, LinkId, LinkUp};

use crate::World;
use crate::large_mesh::default_setup;
use crate::world::{NodeIndex, addr, key, name, probe_bytes};

/// The number of random links that each peer has dialled, besides one in the circle of names. So a peer has eight on average.
const RANDOM_LINKS: usize = 3;

/// The control plane of the machine 0, and the links of all peers.
pub struct LonePeer {
    /// The control plane.
    pub control_plane: ControlPlane,
    /// Its clock.
    pub now: Instant,
    /// The number of routes that it has last published.
    pub routes: usize,
    /// The bytes of its messages and probes, and of the replies.
    bytes: u64,
    range: Cidr,
    links: Vec<BTreeSet<NodeIndex>>,
    version: u64,
    rng: StdRng,
}

fn name_of(node: NodeIndex) -> PeerName {
    name(&key(node, 0))
}

/// Returns the neighbours of each peer.
pub(crate) fn random_links(peers: usize, rng: &mut StdRng) -> Vec<BTreeSet<NodeIndex>> {
    let mut links = vec![BTreeSet::new(); peers];
    for one in 0..peers {
        let random: [NodeIndex; RANDOM_LINKS] = std::array::from_fn(|_| rng.random_range(0..peers));
        for other in random.into_iter().chain([(one + 1) % peers]).filter(|&other| other != one) {
            links[one].insert(other);
            links[other].insert(one);
        }
    }
    links
}

impl LonePeer {
    /// Starts the control plane, and tells it of a mesh of so many peers with equal shares. All its probes get replies.
    ///
    /// # Panics
    /// Panics if the control plane does not start.
    pub fn new(peers: usize, seed: u64) -> Self {
        let (mut world, mut rng) = (World::large(seed), StdRng::seed_from_u64(seed));
        world.add(Mode::Observer, Vec::new());
        world.configure(0, default_setup());
        let (range, now) = (world.range(), world.now());
        let control_plane = ControlPlane::new(world.machine(0).config(0, range), seed, now)
            .unwrap_or_else(|error| panic!("{error}"));
        let links = random_links(peers, &mut rng);
        let mut lone = Self { control_plane, now, routes: 0, bytes: 0, range, links, version: 1, rng };
        for neighbour in lone.links[0].clone() {
            lone.connect(neighbour);
        }
        lone.receive(Message::Ipam(Box::new(lone.ring())));
        for node in 1..peers {
            lone.receive(Message::Topology(vec![lone.advertisement(node)]));
        }
        lone.run_for(Duration::from_secs(1));
        for peer in (1..peers).map(name_of) {
            let transport = Transport::Direct(Method::FastDp);
            lone.control_plane
                .handle_transport(TransportEvent::Up { peer, transport, max_packet: 1400 }, lone.now);
        }
        for peer in lone.links[0].iter().map(|&node| name_of(node)) {
            for transport in
                [Method::Sleeve, Method::Quic].map(Transport::Direct).into_iter().chain([Transport::Relay])
            {
                lone.control_plane
                    .handle_transport(TransportEvent::Up { peer, transport, max_packet: 1400 }, lone.now);
            }
        }
        lone.run_for(Duration::from_secs(300));
        lone
    }

    /// Lets time pass. Returns the bytes of the control plane's messages and probes in it, and of the replies to these.
    pub fn bytes_in(&mut self, time: Duration) -> u64 {
        self.bytes = 0;
        self.run_for(time);
        self.bytes
    }

    /// Adds or removes a random link between two other peers. The control plane gets one of their advertisements, and after a while the
    /// other.
    pub fn change_two_advertisements(&mut self) {
        let (one, other) =
            (self.rng.random_range(1..self.links.len()), self.rng.random_range(1..self.links.len()));
        for (from, to) in [(one, other), (other, one)] {
            if !self.links[from].remove(&to) && from != to {
                self.links[from].insert(to);
            }
            self.version += 1;
            self.receive(Message::Topology(vec![self.advertisement(from)]));
            self.run_for(Duration::from_millis(500));
        }
    }

    fn connect(&mut self, node: NodeIndex) {
        let (link, nickname) = (LinkId(node as u64), self.advertisement(node).nickname);
        let hello = Hello { name: name_of(node), nickname, ..self.control_plane.topology().hello().clone() };
        let (direction, addr, key) = (Direction::Inbound, addr(node), key(node, 0));
        self.control_plane.handle_link_up(
            LinkUp { link, dial: None, direction, addr, local: None, is_tcp: false, key, nonce: 0, hello },
            self.now,
        );
        self.control_plane.handle_message(link, Message::Topology(vec![self.advertisement(node)]), self.now);
    }

    fn receive(&mut self, message: Message) {
        let link = LinkId(self.links[0].first().copied().unwrap_or(0) as u64);
        self.control_plane.handle_message(link, message, self.now);
    }

    fn first_address(&self, node: NodeIndex) -> std::net::IpAddr {
        let share = self.range.len() / self.links.len() as u128;
        address_at(position(self.range.first()) + share * node as u128, self.range.first())
    }

    fn advertisement(&self, node: NodeIndex) -> Advertisement {
        let link = |&other: &NodeIndex| AdvertisedLink {
            peer: name_of(other),
            addr: addr(other),
            outbound: node < other,
        };
        let mut advertisement = Advertisement {
            name: name_of(node),
            key: key(node, 0),
            version: GossipVersion(self.version),
            nickname: Nickname::lossy(&format!("node{node}")),
            overlay: Some(self.first_address(node)),
            free: 100,
            links: self.links[node].iter().map(link).collect(),
            ..self.control_plane.topology().own_advertisement().clone()
        };
        let local = Some(addr(node));
        advertisement.signature = Some(AdvertisementSignature {
            local,
            value: Named(advertisement.name).sign(&advertisement_text(&advertisement, local)).into(),
        });
        advertisement
    }

    fn ring(&self) -> IpamState {
        let nodes = || 0..self.links.len();
        let checkpoint = Checkpoint {
            number: 1,
            owners: nodes().map(|node| Owner { name: name_of(node), settled: 0 }).collect(),
            entries: nodes().map(|node| (self.first_address(node), name_of(node))).collect(),
            removed: Vec::new(),
        };
        let founding = Founding { founders: BTreeSet::from([name_of(1)]), nonce: 0 };
        let state = CheckpointState {
            universe: UniverseState { founding, donations: Vec::new(), removals: BTreeMap::new() },
            base: Base::Checkpoint(SignedCheckpoint {
                checkpoint,
                signatures: BTreeMap::new(),
                evidence: Vec::new(),
            }),
            opinions: BTreeMap::new(),
        };
        IpamState { range: self.range, phase: IpamPhase::Checkpointed(Box::new(state)) }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            while let Some(output) = self.control_plane.poll_output() {
                if let Output::Publish(snapshot) = output {
                    self.routes = snapshot.table.routes.len();
                } else if let Output::Send { message, .. } = output {
                    self.bytes +=
                        encode(&message, SUPPORTED_VERSIONS.1).map_or(0, |frame| frame.len() as u64);
                } else if let Output::Probe(weave_paths::Probe { peer, path, nonce, packet_len, .. }) = output
                {
                    self.bytes += probe_bytes(packet_len) + probe_bytes(0);
                    self.control_plane
                        .handle_probe_reply(ProbeReply { peer, path, nonce, packet_len }, self.now);
                }
            }
            let Some((due, _)) = self.control_plane.poll_timeout().filter(|&(due, _)| due <= end) else {
                break;
            };
            self.now = self.now.max(due);
            self.control_plane.handle_timeout(self.now);
        }
        self.now = end;
    }
}
