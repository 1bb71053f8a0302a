//! The mesh for the benchmark of a whole agent: this program plays all peers but the measured agent.
//!
//! Thousands of real agents do not fit on one machine. So only the agent's four neighbours have real links. One of them sends the
//! signed advertisements of all other peers, and a ring in which each peer owns addresses. A thread answers the agent's VXLAN probes for
//! all peers, so that the agent uses the kernel's path to each.
//!
//! Peers are numbered along the circle of names, which starts with the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use anyhow::{Context as _, Result, bail};
use etherparse::Ethernet2Header;
use tokio::sync::{mpsc, watch};
use weave_kernel::names::probe_mac;
use weave_links::{PeerEvent, PeerNet, Secrets, Settings};
use weave_probes::frame;
use weave_probes::packet::Padding;
use weave_proto::codec::advertisement_text;
use weave_proto::names::USUAL;
use weave_proto::peer::checkpoint::{Base, Checkpoint, CheckpointState, Owner, SignedCheckpoint};
use weave_proto::peer::ipam::{Founding, IpamPhase, UniverseState};
use weave_proto::peer::{
    AdvertisedLink, Advertisement, AdvertisementSignature, Features, GossipVersion, Hello, IpamState,
    Message, Signer as _,
};
use weave_proto::{Cidr, Nickname, PeerName, PeerUid};
use weave_sleeve::vnet::{VNET_LEN, VnetHeader};
use weave_state_files::identity::Identity;
use weave_topology::{DialId, LinkId};

pub(crate) const SECRET: &str = "the secret of a mesh that is only measured";
/// The number of ranges that a peer owns. The agent has a route for each.
pub(crate) const RANGES_PER_PEER: usize = 3;

/// The agent's number.
const AGENT: usize = 0;
/// The agent's address in the underlay.
const AGENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(172, 16, 0, 1);
/// The network of the other peers in the underlay. All its addresses are local in this program's namespace.
const PEER_NETWORK: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 0);
const PORT: u16 = 6783;
/// The agent's default range is 10.32.0.0/12.
const RANGE_START: Ipv4Addr = Ipv4Addr::new(10, 32, 0, 0);
const RANGE_PREFIX: u8 = 12;
const FEATURES: Features =
    Features::REQUIRED.with(Features::FASTDP).with(Features::SPARSE).with(Features::NETWORKS);

/// Each peer has links with the peers at these distances in the circle, on both sides.
const NEAR_DISTANCES: [usize; 2] = [1, 2];
/// These links stand for the random ones of a large mesh. The agent has none, because each would need a real neighbour.
const FAR_DISTANCES: [usize; 2] = [31, 409];

const VXLAN_HEADER_LEN: usize = 8;

pub(crate) struct Mesh {
    agent: PeerName,
    /// The keys of the peers from number 1 on.
    others: Vec<Identity>,
    neighbours: Vec<Neighbour>,
}

/// A peer that has a real link with the agent.
struct Neighbour {
    net: PeerNet,
    link: LinkId,
}

impl Mesh {
    /// Creates a mesh of so many peers, including the agent, and links the neighbours with the agent.
    pub(crate) async fn connect(agent: PeerName, peers: usize) -> Result<Self> {
        let mut others = (1..peers).map(|_| Identity::generate(PeerUid(1))).collect::<Result<Vec<_>, _>>()?;
        // The circle has the names above the agent's first, and continues with the lowest name.
        others.sort_by_cached_key(|other| (other.name() < agent, other.name()));
        let mut mesh = Self { agent, others, neighbours: Vec::new() };
        for peer in mesh.linked_peers(AGENT) {
            let neighbour = mesh.dial_agent(peer).await?;
            mesh.neighbours.push(neighbour);
        }
        Ok(mesh)
    }

    /// Opens a link from a peer to the agent, and sends that peer's advertisement.
    async fn dial_agent(&self, peer: usize) -> Result<Neighbour> {
        let settings = Settings { listen: underlay(peer), data: None };
        let secrets = Secrets::from_lines(SECRET, "this program")?;
        let (_, hello) =
            watch::channel(Hello { features: FEATURES, ..weave_lab::hello(self.name(peer), PeerUid(1)) });
        let (event_sender, mut events) = mpsc::channel(64);
        let net = PeerNet::bind(settings, self.identity(peer).clone(), secrets, hello, event_sender).await?;

        net.dial(DialId(1), underlay(AGENT));
        let Some(PeerEvent::LinkUp(up)) = events.recv().await else { bail!("no link with the agent") };
        // The agent's messages are discarded. A full channel would stall the link.
        #[expect(clippy::disallowed_methods, reason = "it ends with the neighbour")]
        tokio::spawn(async move { while events.recv().await.is_some() {} });

        net.send(up.link, Message::Topology(vec![self.advertisement(peer, 1)]));
        Ok(Neighbour { net, link: up.link })
    }

    /// Sends the ring and the advertisements of all peers to the agent.
    pub(crate) fn describe(&self) -> Result<()> {
        let advertisements = (1..self.len()).map(|peer| self.advertisement(peer, 1)).collect();
        self.send(Message::Ipam(Box::new(self.ring()?)));
        self.send(Message::Topology(advertisements));
        Ok(())
    }

    /// Gives a peer another address in the overlay, so that the agent changes the routes to it. Returns that address.
    pub(crate) fn change(&self, peer: usize) -> Result<IpAddr> {
        let advertisement = self.advertisement(peer, 2);
        let address = advertisement.overlay.context("the peer has no address")?;
        self.send(Message::Topology(vec![advertisement]));
        Ok(address)
    }

    /// Starts the thread that answers probes. The result counts the peers that the agent has not probed yet.
    pub(crate) fn answer_probes(&self) -> Result<watch::Receiver<usize>> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, USUAL.vxlan_port))?;
        let names: Vec<_> = (0..self.len()).map(|peer| self.name(peer)).collect();
        let (unprobed_sender, unprobed) = watch::channel(self.others.len());
        std::thread::spawn(move || serve_probes(&socket, &names, &unprobed_sender));
        Ok(unprobed)
    }

    fn send(&self, message: Message) {
        let Neighbour { net, link } = &self.neighbours[0];
        net.send(*link, message);
    }

    /// Returns the number of peers, including the agent.
    const fn len(&self) -> usize {
        self.others.len() + 1
    }

    fn identity(&self, peer: usize) -> &Identity {
        &self.others[peer - 1]
    }

    fn name(&self, peer: usize) -> PeerName {
        if peer == AGENT { self.agent } else { self.identity(peer).name() }
    }

    fn linked_peers(&self, peer: usize) -> BTreeSet<usize> {
        let len = self.len();
        let on_both_sides = |distance: usize| [(peer + distance) % len, (peer + len - distance % len) % len];
        let mut linked: BTreeSet<_> = NEAR_DISTANCES.into_iter().flat_map(on_both_sides).collect();
        if peer != AGENT {
            linked.extend(FAR_DISTANCES.into_iter().flat_map(on_both_sides).filter(|&other| other != AGENT));
        }
        // In a small mesh, a distance can lead around the whole circle.
        linked.remove(&peer);
        linked
    }

    /// Returns an address in a block. The range consists of equal blocks, which belong to the peers in turn.
    fn address(&self, block: usize, offset: u8) -> IpAddr {
        let blocks = (RANGES_PER_PEER * self.len()).next_power_of_two();
        let block_size = (1 << (32 - RANGE_PREFIX)) / blocks;
        Ipv4Addr::from(RANGE_START.to_bits() + (block * block_size) as u32 + u32::from(offset)).into()
    }

    /// Returns a peer's signed advertisement. Each version has another address from the peer's first block.
    fn advertisement(&self, peer: usize, version: u8) -> Advertisement {
        let identity = self.identity(peer);
        let link =
            |other| AdvertisedLink { peer: self.name(other), addr: underlay(other), outbound: peer > other };
        let mut links: Vec<_> = self.linked_peers(peer).into_iter().map(link).collect();
        links.sort_unstable();
        let unsigned = Advertisement {
            name: identity.name(),
            key: identity.key(),
            uid: identity.uid(),
            version: GossipVersion(version.into()),
            nickname: Nickname::lossy(&format!("node{peer}")),
            overlay: Some(self.address(peer, version)),
            free: 100,
            features: FEATURES,
            links,
            signature: None,
        };
        let value = identity.sign(&advertisement_text(&unsigned, None)).into();
        Advertisement { signature: Some(AdvertisementSignature { local: None, value }), ..unsigned }
    }

    /// Returns the ring as a checkpoint without signatures. The agent trusts it, because it owns no addresses yet.
    fn ring(&self) -> Result<IpamState> {
        let entry = |block| (self.address(block, 0), self.name(block % self.len()));
        let checkpoint = Checkpoint {
            number: 1,
            // Owners are listed by age, and the oldest are the voters. The agent comes last, so it does not vote.
            owners: (0..self.len()).rev().map(|peer| Owner { name: self.name(peer), settled: 0 }).collect(),
            entries: (0..RANGES_PER_PEER * self.len()).map(entry).collect(),
            removed: Vec::new(),
        };
        let founding = Founding { founders: BTreeSet::from([self.name(1)]), nonce: 0 };
        let state = CheckpointState {
            universe: UniverseState { founding, donations: Vec::new(), removals: BTreeMap::new() },
            base: Base::Checkpoint(SignedCheckpoint {
                checkpoint,
                signatures: BTreeMap::new(),
                evidence: Vec::new(),
            }),
            opinions: BTreeMap::new(),
        };
        let universe = Cidr::new(RANGE_START.into(), RANGE_PREFIX)?;
        Ok(IpamState { range: universe, phase: IpamPhase::Checkpointed(Box::new(state)) })
    }
}

/// Answers each probe as the peer that it is meant for, until nobody watches `unprobed`. `names` has all peers by their numbers.
fn serve_probes(socket: &UdpSocket, names: &[PeerName], unprobed: &watch::Sender<usize>) -> Result<()> {
    let peers_by_mac: BTreeMap<_, _> =
        (1..names.len()).map(|peer| (probe_mac(names[peer]).0, peer)).collect();
    let mut probed = BTreeSet::new();
    // The packets have never been on a wire, so their checksums are unfinished.
    let offloads = VnetHeader { needs_csum: true, ..VnetHeader::default() }.to_bytes();
    let mut packet = [0; VXLAN_HEADER_LEN + frame::READ_LEN];
    loop {
        let len = socket.recv(&mut packet)?;
        let (vxlan_header, request) = packet[..len].split_at(VXLAN_HEADER_LEN);
        let (header, _) = Ethernet2Header::from_slice(request)?;
        let Some(&peer) = peers_by_mac.get(&header.destination) else { continue };

        // The replies come from the peer's own address, as they do in a real mesh.
        let peer_socket = UdpSocket::bind((underlay(peer).ip(), 0))?;
        for probe in frame::parse(names[peer], &[&offloads, request].concat()).into_iter().flatten() {
            let reply = frame::build(names[peer], probe.from, probe.packet.reply(), Padding::None);
            peer_socket
                .send_to(&[vxlan_header, &reply[VNET_LEN..]].concat(), (AGENT_ADDRESS, USUAL.vxlan_port))?;
        }

        probed.insert(peer);
        unprobed.send(peers_by_mac.len() - probed.len())?;
    }
}

/// Returns the address at which a peer accepts links.
fn underlay(peer: usize) -> SocketAddr {
    let address =
        if peer == AGENT { AGENT_ADDRESS } else { Ipv4Addr::from(PEER_NETWORK.to_bits() + peer as u32) };
    (address, PORT).into()
}
