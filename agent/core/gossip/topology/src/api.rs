//! The inputs and outputs of [`Topology`](crate::Topology).
//!
//! A *link* is a control connection between two peers, which are then *neighbours*. A *target* is an address
//! or a name that the operator wants this peer to dial. The *first split* is the initial division of the pod
//! CIDR among the peers, and its *founders* are the peers that agree on it.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_proto::peer::{
    AdmissionMessage, Advertisement, EncryptionTerms, Features, Hello, IpamUnicast, MeshHandshake, Message,
    PodAddress, QueryUnicast, Refusal, RosterCheck, Signer, UniverseId, WireVersion,
};
use weave_proto::{Cidr, Nickname, PeerKey, PeerName, PeerUid};

use crate::notice::Notice;
use crate::target::Target;

/// Identifies a link. The caller chooses it, and must not use a number twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkId(pub u64);

/// Identifies an attempt to connect. A number is never used twice, so a late result does no harm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DialId(pub u64);

/// The side that opened a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    /// The other peer dialled.
    Inbound,
    /// This peer dialled.
    Outbound,
}

/// The configuration at the start.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct Config {
    pub name: PeerName,
    pub key: PeerKey,
    /// Computes a peer's name from its key. Advertisements with another name are rejected.
    pub name_of: fn(&PeerKey) -> PeerName,
    /// Signs with this peer's private key, and verifies the signatures of other peers.
    pub signer: Arc<dyn Signer>,
    /// Increases with each start.
    pub uid: PeerUid,
    pub nickname: Nickname,
    /// What the data plane supports.
    pub features: Features,
    /// The lowest and the highest supported wire version.
    pub wire: (WireVersion, WireVersion),
    /// The peers that the operator wants to connect to.
    pub targets: Vec<Target>,
    /// Also dial peers that other peers report.
    pub discovery: bool,
    /// The number of links to aim for. It is exceeded where the mesh would fall apart. `None` for no limit.
    pub conn_limit: Option<NonZeroUsize>,
    /// The port of targets without one.
    pub port: u16,
    /// The range that the peers share. `None` without IPAM.
    pub range: Option<Cidr>,
    /// The number of founders of the first split, if configured.
    pub founders: Option<u16>,
    /// The peers that were read from the store.
    pub known: Vec<SavedPeer>,
}

/// What other modules publish to the mesh about this peer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalInfo {
    /// The node's own address in the overlay, once it has one.
    pub overlay: Option<IpAddr>,
    /// The approximate number of free addresses.
    pub free: u64,
    /// Identifies the first split, once there is one. Peers of different splits refuse to link.
    pub universe: Option<UniverseId>,
    /// The number of founders of the first split, once it is known.
    pub founders: Option<u16>,
}

/// A connection on which both peers have sent a hello and proven their keys.
#[derive(Debug, Clone)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct LinkUp {
    pub link: LinkId,
    /// The attempt that opened the connection. `None` if it is inbound.
    pub dial: Option<DialId>,
    pub direction: Direction,
    /// The other peer's address.
    pub addr: SocketAddr,
    /// The address from which this peer sends to the other one, before any NAT.
    pub local: Option<SocketAddr>,
    /// Whether the connection uses TCP. `addr` is then no address to dial, and may be that of a proxy.
    pub is_tcp: bool,
    /// The other peer's proven key.
    pub key: PeerKey,
    /// The nonce in the hello that *this* peer sent.
    pub nonce: u64,
    /// The hello that the other peer sent.
    pub hello: Hello,
}

/// What is stored about a peer. If its agent is down, this keeps the path to its pods, and the address to
/// dial.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct SavedPeer {
    pub name: PeerName,
    pub key: PeerKey,
    pub nickname: Nickname,
    /// What its data plane supports.
    pub features: Features,
    /// Its own address in the overlay.
    pub overlay: Option<IpAddr>,
    /// The address at which this peer saw it last. Without a link, an address at which other peers see it.
    pub underlay: Option<SocketAddr>,
}

/// A peer of the mesh, possibly this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerView<'a> {
    /// What the peer publishes about itself.
    pub advertisement: &'a Advertisement,
    /// Links lead to the peer, directly or through other peers.
    pub reachable: bool,
}

/// An action for the caller. Outputs must be performed in the order in which they are polled.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the comment on each variant explains its fields")]
pub enum Output {
    /// Send this hello on new connections, with a new nonce on each.
    Hello(Hello),
    /// Send a message on a link.
    Send { link: LinkId, message: Message },
    /// Connect to this address, then call [`Topology::handle_link_up`](crate::Topology::handle_link_up) or
    /// [`Topology::handle_dial_failed`](crate::Topology::handle_dial_failed).
    Dial { dial: DialId, addr: SocketAddr },
    /// Connect to this TCP target, and report the result as for [`Self::Dial`].
    DialTcp { dial: DialId, target: Target },
    /// Send this datagram before any later output.
    Punch(Punch),
    /// Change how this link is watched.
    Watch(LinkId, Watch),
    /// Resolve a name, then call [`Topology::handle_resolved`](crate::Topology::handle_resolved).
    Resolve(Target),
    /// Send the refusal and close the link. No event of this link is expected any more.
    Close { link: LinkId, refusal: Refusal },
    /// Store the targets. They replace all stored ones.
    PersistTargets(Vec<Target>),
    /// Store these peers. Each replaces the stored one of the same name.
    PersistPeers(Vec<SavedPeer>),
    /// These peers have been unreachable for so long that they are no longer dialled at their last known
    /// address.
    PeersGivenUp(Vec<PeerName>),
    /// The advertisement, link, address, relays or reachability of these peers may have changed.
    PeersChanged(BTreeSet<PeerName>),
    /// Another key may get this peer's name from now on. End all sessions with the peer.
    KeyForgotten(PeerName),
    /// A link was added or removed.
    LinksChanged,
    /// The neighbour on this link has a different state of the address allocator (`ipam`): send it this
    /// peer's state.
    IpamDiffers { link: LinkId },
    /// A message for this peer's allocator has arrived.
    Space(IpamUnicast),
    /// A peer without a link has sent a message to this peer's data plane.
    Handshake { from: PeerName, message: MeshHandshake },
    /// A neighbour has sent a message to this peer's data plane on their link.
    LinkHandshake { link: LinkId, message: MeshHandshake },
    /// A peer asks whether the Kubernetes cluster has stored the owner of some pod addresses, or confirms it.
    RosterCheck { from: PeerName, check: RosterCheck },
    /// A member has sent a request for the admin node, or that node has denied one.
    Admission { from: PeerName, message: AdmissionMessage },
    /// A message of a query has arrived.
    Query(QueryUnicast),
    /// A neighbour requires this encryption of the packets between the two peers' pods.
    Terms { from: PeerName, terms: EncryptionTerms },
    /// A neighbour's kernel sends VXLAN packets to this node from this address.
    VxlanSource { from: PeerName, addr: IpAddr },
    /// A peer has announced its new pods. Whether it owns their addresses is not checked yet.
    PodAddresses { src: PeerName, pods: Vec<PodAddress> },
    /// Log this event.
    Notify(Notice),
}

/// How the caller finds out whether a link still works.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Watch {
    /// Notice a failure within 3 s. Each link begins like this.
    Closely,
    /// While no message is sent, only keep NATs open. Notice a failure after about half a minute.
    Quietly,
    /// Test the link once.
    ProbeNow,
    /// Find out whether the other end answers outside of the link. Call
    /// [`Topology::handle_port_test`](crate::Topology::handle_port_test) with the result, and when it
    /// changes.
    TestPort,
}

/// Whether a peer's port answers a sender that the peer has not contacted before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortState {
    /// It has answered.
    Open,
    /// Several requests have had no answer.
    Closed,
}

/// An empty UDP datagram that opens this node's NAT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Punch {
    /// The source port.
    pub from_port: u16,
    /// The address from which the NAT is to accept packets.
    pub to: SocketAddr,
    /// The time to live, in hops.
    pub ttl: u8,
}
