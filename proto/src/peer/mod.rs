//! The messages between agents. QUIC has already verified that both know the cluster secret.
//!
//! ```text
//!   dialer                          listener
//!      | ---- Hello ------------------> |     each side sends its Hello first
//!      | <------------------ Hello ---- |
//!      |      (both check it; either may send a Refusal and close)
//!      | <---- Topology, Ipam, … -----> |     state, sent on change and forwarded when new
//!      | <---- Summary, Digest -------> |     sometimes, to find lost messages
//! ```
//!
//! All messages except [`IpamUnicast`], [`FrameUnicast`], [`PodAnnouncement`] and [`QueryUnicast`] contain *state*, which may be
//! lost, repeated and reordered.

pub mod check;
pub mod checkpoint;
pub mod directory;
pub mod flows;
pub mod ipam;
pub mod labels;
pub mod member_exchange;
pub mod members;
mod ownership;
pub mod pods;
pub mod query;
pub mod settings;
mod signature;
pub mod topology;
pub mod trace;
pub mod tunnel;

use std::net::{SocketAddr, SocketAddrV4, SocketAddrV6};

use serde::{Deserialize, Serialize};

use crate::codes::numbered_codes;
pub use crate::name::UniverseId;
use crate::{AddressRange, Cidr, Ipv6Range, Nickname, PeerName, PeerUid};
pub use directory::DirectoryMessage;
pub use ipam::{IpamState, SpaceMessage};
pub use member_exchange::{AdmissionMessage, MembersMessage};
pub use pods::{PodAddress, PodAnnouncement};
pub use query::{Query, QueryMessage, QueryStep, QueryUnicast};
pub use signature::{AdvertisementSignature, AnnouncementSignature, BareSignature, Signer};
pub use topology::{AdvertisedLink, Advertisement, Features, GossipVersion, VersionStamp};
pub use tunnel::{EncryptionTerms, HandshakeStep, MeshHandshake, SessionOffer, VxlanSource};

/// A version of the peer protocol. Two peers use the highest that both support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WireVersion(pub u16);

/// The lowest and the highest version that this program supports.
pub const SUPPORTED_VERSIONS: (WireVersion, WireVersion) = (WireVersion(1), WireVersion(1));

/// The number of peers that a mesh may have. The limits of lists of peers follow from it.
pub const MAX_PEERS: usize = 5_000;

/// The most other peers that a peer of a *small* mesh has. In such a mesh, all peers are linked with each other.
pub const MAX_OTHERS_IN_SMALL_MESH: usize = 32;

/// Returns whether a mesh is *large* for a peer that counts so many `others`. Then it has few links, and changes travel in batches.
pub const fn is_large_mesh(others: usize) -> bool {
    others > MAX_OTHERS_IN_SMALL_MESH
}

/// Introduces a peer. The layout is the same in every version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The lowest supported version.
    pub lowest: WireVersion,
    /// The highest supported version.
    pub highest: WireVersion,
    /// The sender's short name. The receiver compares it with the key of the QUIC connection.
    pub name: PeerName,
    /// The number of the sender's start.
    pub uid: PeerUid,
    /// The sender's host name.
    pub nickname: Nickname,
    /// A random number per connection. It distinguishes two connections between the same peers.
    pub nonce: u64,
    /// A random number per start of the sender. With it, a peer recognizes itself, or another machine with its key.
    pub instance: u64,
    /// The range that the sender shares. `None` if it runs without an allocator.
    pub range: Option<Cidr>,
    /// The first split that the sender knows, if there is one.
    pub universe: Option<UniverseId>,
    /// The number of founders in the sender's configuration, before the first split.
    pub founders: Option<u16>,
    /// What the sender's data plane supports.
    pub features: Features,
}

/// The reason why a peer closes a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The reason for programs. It determines what the other side does next.
    pub code: RefusalCode,
    /// The reason for the operator: the values of both sides, and what helps.
    pub text: String,
}

impl From<members::Denial> for Refusal {
    fn from(denial: members::Denial) -> Self {
        Self { code: RefusalCode::NotMember, text: denial.to_string() }
    }
}

numbered_codes! {
    /// The codes of refusals. They are also QUIC application error codes. `Other` is a code of a later version.
    pub enum RefusalCode {
        /// The agent stops, or its operator has removed the target. This is not an error.
        Goodbye = 0,
        /// The two peers have another connection, which is kept.
        Duplicate = 1,
        /// The peer has connected to itself.
        SelfConnection = 2,
        /// The peers support no common wire version.
        Version = 3,
        /// Two keys have the same short name, or two machines hold the same key.
        NameCollision = 4,
        /// The ranges differ.
        Range = 5,
        /// The peers have different first splits.
        Universe = 6,
        /// The expected numbers of founders differ.
        FounderCount = 7,
        /// The connection limit is reached.
        Limit = 8,
        /// A message was invalid.
        Malformed = 9,
        /// The peer was removed for good.
        Removed = 10,
        /// The cluster secret of the connection is no longer valid.
        SecretWithdrawn = 11,
        /// The mesh is locked, and does not admit the peer.
        NotMember = 12,
        /// The mesh is locked, and has not yet decided about the peer.
        AdmissionPending = 13,
    }
}

/// A message between agents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// Introduces the sender. It is the first message on every connection.
    Hello(Hello),
    /// Closes the connection, with the reason.
    Refusal(Refusal),
    /// Advertisements of peers, at most [`topology::MAX_ADVERTISEMENTS`].
    Topology(Vec<Advertisement>),
    /// The versions of what the sender knows. The receiver sends what the sender lacks.
    Digest(Digest),
    /// Requests the advertisements of these peers.
    AdvertisementRequest(Vec<PeerName>),
    /// The sender's state of the allocator.
    Ipam(Box<IpamState>),
    /// Forwarded to one peer: a request for addresses or its reply.
    Directed(IpamUnicast),
    /// Whether the sender requires encryption of packets between the two peers.
    Terms(EncryptionTerms),
    /// How to send encrypted records to the sender with the keys of this connection.
    Offer(SessionOffer),
    /// Forwarded to one peer: a [`RoutedBody`].
    Routed(FrameUnicast),
    /// Negotiates keys between two peers without a link. It is always sent inside [`Message::Routed`].
    Handshake(MeshHandshake),
    /// Prepares a link between two peers behind NAT. It is always sent inside [`Message::Routed`].
    Introduction(Introduction),
    /// Confirms the new addresses of a machine outside the cluster. It is always sent inside [`Message::Routed`].
    RosterCheck(RosterCheck),
    /// The address from which the sender's kernel sends VXLAN packets to the receiver.
    VxlanSource(VxlanSource),
    /// The IPv6 addresses of the mesh, as the sender has them. It is sent on each new link if the sender has any.
    Ipv6Range(Ipv6Range),
    /// Forwarded to several peers: the addresses of new pods.
    PodAddresses(PodAnnouncement),
    /// Forwarded to one peer: a question of the operator, or its answer.
    Query(QueryUnicast),
    /// The sender has these new advertisements. The receiver requests those that it lacks.
    News(Vec<VersionStamp>),
    /// What the sender knows, in two numbers. A receiver that knows something else replies with a [`Digest`].
    Summary(Summary),
    /// The sender's ring has new donations. The list also has all others that their givers and takers have made since the
    /// checkpoint.
    Donations(Vec<ipam::Donation>),
    /// The names and multicast groups of peers.
    Directory(DirectoryMessage),
    /// The labels of the peers' containers, and the peers' TCP ports.
    Labels(DirectoryMessage<labels::NodeLabels>),
    /// The peers' DNS domains and IPv6 ranges.
    Settings(DirectoryMessage<settings::ListedSettings>),
    /// The member lists and policies of a locked mesh.
    Members(MembersMessage),
    /// A request to the admin node of a locked mesh, or its denial. It is always sent inside [`Message::Routed`].
    Admission(AdmissionMessage),
    /// How a peer can be reached. It is always sent inside [`Message::Routed`].
    Reachability(Reachability),
}

/// What advertisements cannot say about the ways to a peer (docs/adr/0028).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reachability {
    /// The sender, a neighbour, gets no answer from the receiver outside of their link.
    PortClosed,
    /// Withdraws [`Self::PortClosed`].
    PortOpen,
    /// The sender, a neighbour, sees the receiver at these addresses.
    ReceiverAt(DualAddress),
    /// The sender has these addresses. An [`Introduction`] follows.
    SenderAt(DualAddress),
}

/// The addresses of one peer in both families.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DualAddress(pub SocketAddrV4, pub SocketAddrV6);

impl DualAddress {
    /// Returns both addresses, that of IPv4 first.
    pub const fn both(self) -> [SocketAddr; 2] {
        [SocketAddr::V4(self.0), SocketAddr::V6(self.1)]
    }
}

/// One step of the exchange by which two peers open their NATs for each other (docs/adr/0028).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The step that the sender has taken, counted from 0. The receiver takes the next one.
    pub step: u8,
}

/// The exchange by which a machine outside a Kubernetes cluster learns that it may use new addresses (docs/adr/0030).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RosterCheck {
    /// Asks a Node whether the cluster has saved these addresses as the sender's. The Node replies only if it has.
    Request(AddressRange),
    /// The cluster has saved these addresses as the receiver's.
    Saved(AddressRange),
}

/// The hashes of what a peer knows. Its size does not depend on the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The wrapping sum of [`VersionStamp::hash`] over the advertisements of a [`Digest`].
    pub advertisements: u64,
    /// A hash of the allocator's state.
    pub ipam: u64,
}

/// The versions of what a peer knows. By comparing them with its own, a neighbour finds lost messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The versions of all known advertisements, ordered by name.
    pub advertisements: Vec<VersionStamp>,
    /// A hash of the allocator's state.
    pub ipam: u64,
}

/// A message for one peer, forwarded along the shortest path. Other peers do not read its body.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Unicast<Body> {
    pub src: PeerName,
    pub dst: PeerName,
    /// How many more peers may forward it. This ends loops while routes change.
    pub hops_left: u8,
    pub body: Body,
}

impl<Body> Unicast<Body> {
    /// Initial number of hops. The shortest paths in a working mesh are shorter.
    pub const MAX_HOPS: u8 = 32;
}

/// A message for one peer's allocator.
pub type IpamUnicast = Unicast<SpaceMessage>;

/// A frame with a [`RoutedBody`] for one peer, at most [`tunnel::MAX_ROUTED_BODY`] bytes. Only that peer decodes it.
pub type FrameUnicast = Unicast<Vec<u8>>;

/// The messages that travel inside [`Message::Routed`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoutedBody {
    /// For the receiver's data plane.
    Handshake(MeshHandshake),
    /// For the receiver's topology.
    Introduction(Introduction),
    /// For the receiver's topology.
    Reachability(Reachability),
    /// For the receiver's router.
    RosterCheck(RosterCheck),
    /// For the receiver's member list.
    Admission(AdmissionMessage),
}
