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
//! Messages that carry *state*, such as advertisements and listings, may be lost, repeated and reordered.
//! [`Unicast`]s and [`PodAnnouncement`]s name their receivers, and are forwarded only to those.

pub mod check;
pub mod checkpoint;
pub mod containers;
pub mod directory;
pub mod exits;
pub mod flows;
mod hello;
pub mod ipam;
pub mod labels;
pub mod member_exchange;
pub mod members;
mod nat_traversal;
mod ownership;
pub mod pods;
pub mod query;
pub mod settings;
mod signature;
pub mod topology;
pub mod trace;
pub mod tunnel;

use serde::{Deserialize, Serialize};

pub use crate::name::UniverseId;
use crate::{AddressRange, PeerName};
pub use directory::DirectoryMessage;
pub use hello::{Hello, Refusal, RefusalCode, SUPPORTED_VERSIONS, WireVersion};
pub use ipam::{IpamState, SpaceMessage};
pub use member_exchange::{AdmissionMessage, MembersMessage};
pub use nat_traversal::{DualAddress, Introduction, Reachability};
pub use pods::{PodAddress, PodAnnouncement};
pub use query::{Query, QueryMessage, QueryStep, QueryUnicast};
pub use signature::{
    AdvertisementSignature, AnnouncementNumber, AnnouncementSignature, BareSignature, Signer,
};
pub use topology::{AdvertisedLink, Advertisement, Features, GossipVersion, VersionStamp};
pub use tunnel::{EncryptionTerms, HandshakeStep, MeshHandshake, SessionOffer, VxlanSource};

/// The number of peers that a mesh may have. The limits of lists of peers follow from it.
pub const MAX_PEERS: usize = 5_000;

/// The most other peers that a peer of a *small* mesh has. In such a mesh, all peers are linked with each
/// other.
pub const MAX_OTHERS_IN_SMALL_MESH: usize = 32;

/// Returns whether a mesh with this number of other peers is *large*. In a large mesh, a peer links with only
/// a few others, and changes travel in batches.
pub const fn is_large_mesh(others: usize) -> bool {
    others > MAX_OTHERS_IN_SMALL_MESH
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
    /// How to send encrypted records to the sender. It counts only inside a [`Message::Handshake`].
    Offer(SessionOffer),
    /// Forwarded to one peer: a [`RoutedBody`].
    Routed(FrameUnicast),
    /// Negotiates the keys of an encrypted tunnel. Peers without a link send it inside [`Message::Routed`].
    Handshake(MeshHandshake),
    /// Prepares a link between two peers behind NAT. It is always sent inside [`Message::Routed`].
    Introduction(Introduction),
    /// Confirms the new addresses of a machine outside the cluster. It is always sent inside
    /// [`Message::Routed`].
    RosterCheck(RosterCheck),
    /// The address from which the sender's kernel sends VXLAN packets to the receiver.
    VxlanSource(VxlanSource),
    /// Forwarded to several peers: the addresses of new pods.
    PodAddresses(PodAnnouncement),
    /// Forwarded to one peer: a question of the operator, or its answer.
    Query(QueryUnicast),
    /// The sender has these new advertisements. The receiver requests those that it lacks.
    News(Vec<VersionStamp>),
    /// What the sender knows, in two numbers. A receiver that knows something else replies with a [`Digest`].
    Summary(Summary),
    /// New transfers of addresses between peers. The list also has the earlier donations that the involved
    /// peers have made since the last [`checkpoint`].
    Donations(Vec<ipam::Donation>),
    /// The multicast groups of peers.
    Directory(DirectoryMessage),
    /// The peers' policies, extra addresses and TCP ports.
    Labels(DirectoryMessage<labels::NodeLabels>),
    /// The peers' DNS domains and IPv6 ranges.
    Settings(DirectoryMessage<settings::ListedSettings>),
    /// How the exit nodes reach the destinations of their routes.
    Exits(DirectoryMessage<exits::ExitListing>),
    /// The member lists and policies of a locked mesh.
    Members(MembersMessage),
    /// A request to the admin node of a locked mesh, or its denial. It is always sent inside
    /// [`Message::Routed`].
    Admission(AdmissionMessage),
    /// How a peer can be reached. It is always sent inside [`Message::Routed`].
    Reachability(Reachability),
    /// The records of the peers' containers.
    Containers(DirectoryMessage<containers::ContainerListing>),
}

/// The exchange by which a machine outside a Kubernetes cluster learns that it may use new addresses
/// (docs/adr/0030).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RosterCheck {
    /// Asks a Node whether the cluster has saved these addresses as the sender's. The Node replies only if it
    /// has.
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

/// A frame with a [`RoutedBody`] for one peer, at most [`tunnel::MAX_ROUTED_BODY`] bytes. Only that peer
/// decodes it.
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
    /// For the receiver's control plane.
    RosterCheck(RosterCheck),
    /// For the receiver's member list.
    Admission(AdmissionMessage),
}
