//! The configuration of a [`ControlPlane`](crate::ControlPlane), and its outputs.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_ipam::{Answer, RequestError, RequestId};
use weave_members::{MembersConfig, MembersView, StoredLists};
use weave_paths::{EncryptionPolicy, Probe, SavedPath};
use weave_proto::local::control::Failure;
use weave_proto::peer::directory::ListedPeer;
use weave_proto::peer::exits::ExitListing;
use weave_proto::peer::members::PolicyBundle;
use weave_proto::peer::{Hello, MeshHandshake, Message, PodAddress, Refusal};
use weave_proto::{Nickname, PeerName};
use weave_topology::{DialId, LinkId, Punch, SavedPeer, Target, Watch};

use crate::node::{NodeSnapshot, UnlinkedPeer};

/// The configuration, and the state from the store.
pub struct Config {
    /// Names, targets and limits of the mesh.
    pub topology: weave_topology::Config,
    /// The range that the peers share, and how it is split first.
    pub ipam: weave_ipam::Config,
    /// The stored state of the allocator.
    pub restored: weave_ipam::Restored,
    /// What this node requires of packets between nodes.
    pub encryption: EncryptionPolicy,
    /// The stored paths to other peers.
    pub paths: Vec<SavedPath>,
    /// The stored machines outside the cluster.
    pub outside: OutsideMachines,
    /// The stored effects of withdrawn cluster secrets.
    pub trust: SavedTrust,
    /// The stored member lists, and the keys for a locked mesh.
    pub members: MembersConfig,
}

/// The accepted cluster secrets, and the peers that may have none of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedTrust {
    /// The fingerprints of the secrets.
    pub(crate) secrets: BTreeSet<u64>,
    pub(crate) unconfirmed: BTreeSet<PeerName>,
    pub(crate) locked_out: BTreeSet<PeerName>,
}

/// Machines outside a Kubernetes cluster, each with its host name if that is known.
pub type OutsideMachines = BTreeMap<PeerName, Option<Nickname>>;

/// A change of the store. All changes of one [`Output::Persist`] are one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreOp {
    /// Changes the state of the allocator.
    Ipam(weave_ipam::StoreOp),
    /// Replaces the targets that the operator has set.
    Targets(Vec<Target>),
    /// Replaces the last known addresses of these peers.
    Peers(Vec<SavedPeer>),
    /// Replaces the last path to this peer.
    Path(SavedPath),
    /// Deletes the addresses and paths of these peers.
    ForgetPeers(Vec<PeerName>),
    /// Replaces the machines outside the cluster.
    Outside(OutsideMachines),
    /// Replaces the effects of withdrawn cluster secrets.
    Trust(SavedTrust),
    /// Replaces the trusted admin key and the member lists.
    Members(StoredLists),
    /// Replaces the policies of a locked mesh.
    Policies(Arc<PolicyBundle>),
}

impl StoreOp {
    /// Returns whether this is a whole state of the allocator, which replaces the one before.
    pub const fn is_ipam_state(&self) -> bool {
        matches!(self, Self::Ipam(weave_ipam::StoreOp::PutState(_)))
    }
}

/// What the agent must do, in this order.
#[derive(Debug)]
#[expect(missing_docs, reason = "the comment on each variant explains its fields")]
pub enum Output {
    /// Store these changes before performing any later output.
    Persist(Vec<StoreOp>),
    /// Send this hello on new links.
    Hello(Hello),
    /// Send a message on this link.
    Send { link: LinkId, message: Message },
    /// Connect to an address. The id identifies the attempt in its result.
    Dial { dial: DialId, addr: SocketAddr },
    /// Connect to a TCP target. The id identifies the attempt in its result.
    DialTcp { dial: DialId, target: Target },
    /// Send an empty datagram that opens this node's NAT.
    Punch(Punch),
    /// Change how this link is watched.
    Watch(LinkId, Watch),
    /// Look up a name.
    Resolve(Target),
    /// Send the reason on this link, and close it.
    Close { link: LinkId, refusal: Refusal },
    /// Answer a request.
    Reply { request: RequestId, result: Result<Answer, RequestError> },
    /// Configure the kernel and the data plane for this state.
    Publish(Box<NodeSnapshot>),
    /// Send a probe. Pass the reply to [`ControlPlane::handle_probe_reply`](crate::ControlPlane::handle_probe_reply).
    Probe(Probe),
    /// Inform the data plane of all peers without a link. It can negotiate keys with them through the mesh.
    UnlinkedPeers(Vec<UnlinkedPeer>),
    /// Make the data plane close its sessions with this peer at once.
    CloseSessions(PeerName),
    /// Pass a message from another peer's data plane to this peer's.
    Handshake { from: PeerName, message: MeshHandshake },
    /// Like [`Self::Handshake`], for a message that a neighbour has sent on a link.
    LinkHandshake { link: LinkId, message: MeshHandshake },
    /// Other nodes have these new pods. The API server may not know their addresses yet.
    PodAddresses(Vec<PodAddress>),
    /// Replace a peer's names and groups in the [`Directory`](weave_proto::peer::directory::Directory).
    /// `None` removes them.
    Listed(PeerName, Option<ListedPeer>),
    /// The result of [`ControlPlane::peer_containers`](crate::ControlPlane::peer_containers) may have changed.
    LabelsChanged,
    /// Replace what a peer lists as an exit node. `None` removes it.
    ExitListed(PeerName, Option<ListedPeer<ExitListing>>),
    /// The member list, its policies, or the standing of this node have changed.
    Members(MembersView),
    /// Work on a query of another agent, and pass the result to [`ControlPlane::answer`](crate::ControlPlane::answer).
    /// The text is a [`Query`](weave_proto::peer::Query) in JSON.
    Query { from: PeerName, id: QueryId, text: String },
    /// The other agent no longer waits for the answer: stop the work.
    QueryEnded { from: PeerName, id: QueryId },
    /// A query of this agent has this result.
    QueryAnswered { id: QueryId, result: QueryResult },
    /// The addresses of these pods belong to another peer now. Disconnect the pods, and inform the operator.
    Lost(Vec<weave_ipam::Allocation>),
    /// This peer was removed for good, and that is stored. Start again as a new peer.
    Rejoin,
    /// Write this to the log.
    Notify(Notice),
}

/// An event for the log.
#[derive(Debug)]
pub enum Notice {
    /// An event of the topology.
    Topology(weave_topology::Notice),
    /// An event of the allocator.
    Ipam(weave_ipam::Notice),
    /// A change of the path to a peer, with the peer's nickname if it is known.
    Overlay(weave_paths::PathChange, Option<Nickname>),
}

/// Identifies a query of one agent. It is a random number, so that only the peer and the relays between can
/// forge an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QueryId(pub u64);

/// An answer in JSON, or the reason why there is none.
pub type QueryResult = Result<String, Failure>;
