//! The gossip of a mesh whose control planes do not fit into memory: real topologies and the real codec, on given links.
//!
//! Digests and summaries are dropped, and so are the announcements of the start. So a peer has only the advertisements of its
//! neighbours, and those that change later.

use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use weave_ipam::Mode;
use weave_proto::codec::{Encoder, Framer};
use weave_proto::peer::{Features, Message, SUPPORTED_VERSIONS};
use weave_simnet::{Due, Network};
use weave_topology::{Config, Direction, LinkId, LinkUp, Output, Reason, Topology};

use crate::World;
use crate::large_mesh::CONDITIONS;
use crate::lone_peer::random_links;
use crate::world::{NodeIndex, addr, key};

/// The precision of a measurement.
const STEP: Duration = Duration::from_millis(1);

/// A message that is on its way.
struct Packet {
    from: NodeIndex,
    to: NodeIndex,
    message: Message,
}

/// The topologies of all peers. The number of a link is the peer at its other end.
pub struct GossipMesh {
    /// Has the configurations of the peers. None of its machines runs.
    world: World,
    peers: Vec<Topology>,
    network: Network<Packet>,
    is_started: bool,
}

impl GossipMesh {
    /// Links so many peers in a circle and at random.
    pub fn new(peers: usize, seed: u64) -> Self {
        let (world, network) = (World::large(seed), Network::new(CONDITIONS, seed));
        let mut mesh = Self { world, peers: Vec::new(), network, is_started: false };
        for _ in 0..peers {
            mesh.add();
        }
        for (one, others) in random_links(peers, &mut StdRng::seed_from_u64(seed)).into_iter().enumerate() {
            others.range(one..).for_each(|&other| mesh.link(one, other));
        }
        mesh.run_for(Duration::from_secs(1));
        mesh.is_started = true;
        mesh
    }

    /// Breaks a link of `node` while so many new peers link with the first one. Returns the time until all former peers have the new
    /// advertisement of `node`.
    pub fn measure_change(&mut self, node: NodeIndex, joiners: usize) -> Option<Duration> {
        let (start, peers, before) =
            (self.network.now(), self.peers.len(), self.peers[node].own_advertisement().clone());
        let (_, link) = self.peers[node].links().next()?;
        let other = usize::try_from(link.0).ok()?;
        for (at, lost) in [(node, other), (other, node)] {
            self.peers[at].handle_link_down(LinkId(lost as u64), Reason::default(), self.network.now());
            self.perform(at);
        }
        for _ in 0..joiners {
            let joiner = self.add();
            self.link(joiner, 0);
        }
        let knows = |peer: &Topology| {
            peer.peer(before.name).is_some_and(|it| it.advertisement.version > before.version)
        };
        while !self.peers[..peers].iter().all(knows) {
            if self.network.now() >= start + Duration::from_secs(10) {
                return None;
            }
            self.run_for(STEP);
        }
        Some(self.network.now() - start)
    }

    fn add(&mut self) -> NodeIndex {
        let node = self.world.add(Mode::Observer, Vec::new());
        let config = self.world.machine(node).config(node, self.world.range()).topology;
        // So many targets make the mesh large. Nobody answers there.
        let targets = (1..=40).filter_map(|host| format!("192.0.2.{host}").parse().ok()).collect();
        let features = Features::REQUIRED.with(Features::SPARSE);
        let config = Config { features, targets, discovery: false, ..config };
        self.peers.push(Topology::new(config, node as u64, self.network.now()));
        node
    }

    fn link(&mut self, one: NodeIndex, other: NodeIndex) {
        for (at, to, direction) in [(one, other, Direction::Outbound), (other, one, Direction::Inbound)] {
            let (link, hello) = (LinkId(to as u64), self.peers[to].hello().clone());
            let (addr, key) = (addr(to), key(to, 0));
            let up = LinkUp {
                link,
                dial: None,
                direction,
                addr,
                local: None,
                is_tcp: false,
                key,
                nonce: 0,
                hello,
            };
            self.peers[at].handle_link_up(up, self.network.now());
            self.perform(at);
        }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.network.now() + time;
        while let Some(due) = self.network.advance(end) {
            match due {
                Due::Event(Packet { from, to, message }) => {
                    // Only messages on a broken link are refused.
                    let _ = self.peers[to].handle_message(LinkId(from as u64), message, self.network.now());
                    self.perform(to);
                }
                Due::Timer(at) => {
                    self.peers[at].handle_timeout(self.network.now());
                    self.perform(at);
                }
            }
        }
    }

    fn perform(&mut self, at: NodeIndex) {
        while let Some(output) = self.peers[at].poll_output() {
            let Output::Send { link, message } = output else { continue };
            let is_dropped = matches!(message, Message::Digest(_) | Message::Summary(_))
                || (matches!(message, Message::News(_)) && !self.is_started);
            if !is_dropped && let Ok(to) = usize::try_from(link.0) {
                let delay = self.network.delay();
                for message in encode_and_decode(&message) {
                    self.network.schedule(delay, Packet { from: at, to, message });
                }
            }
        }
        self.network.set_timer(at, self.peers[at].poll_timeout().map(|(due, _)| due));
    }
}

fn encode_and_decode(message: &Message) -> Vec<Message> {
    let (mut encoder, mut framer) = (Encoder::new(SUPPORTED_VERSIONS.1), Framer::new());
    framer.set_version(SUPPORTED_VERSIONS.1);
    framer.feed(&encoder.encode(message).unwrap_or_else(|error| panic!("{error}")));
    std::iter::from_fn(|| framer.poll().unwrap_or_else(|error| panic!("{error}"))).collect()
}
