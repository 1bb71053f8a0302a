//! The inputs of the event loop, and the queues in which they arrive.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

use tokio::sync::{mpsc, oneshot};
use weave_control_plane::{ControlPlane, QueryId, QueryResult, Question, Roster, RosterStep};
use weave_dataplane::driver::DriverEvent;
use weave_ipam::{Answer, Request};
use weave_links::PeerEvent;
use weave_proto::peer::PodAddress;
use weave_proto::peer::directory::Entries;
use weave_proto::{Cidr, PeerName};
use weave_topology::{LookupError, Target};

use crate::error::EventLoopError;

/// The channel for the answer to a request to the allocator.
pub(crate) type ReplySender = oneshot::Sender<Result<Answer, EventLoopError>>;

/// The channel for the answer to a query: a question to an agent through the mesh, as `weave check` sends.
pub(crate) type QuerySender = oneshot::Sender<QueryResult>;

/// The channel that confirms that a change is on the disk, or says why it is not.
pub(crate) type CommitSender = oneshot::Sender<Result<(), EventLoopError>>;

/// Sends an answer to the caller of a request.
pub(crate) fn respond<T>(caller: oneshot::Sender<T>, answer: T) {
    // This fails only if the caller has cancelled the request, and so needs no answer.
    let _ = caller.send(answer);
}

/// A function that changes the control plane.
type ControlPlaneChange = Box<dyn FnOnce(&mut ControlPlane, Instant) + Send>;

/// What happens to the present targets when others are added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EarlierTargets {
    Keep,
    Remove,
}

/// An input of the event loop.
pub enum Input {
    /// A link was established. Its later events come through the queue of events.
    Peer(PeerEvent),
    /// The result of resolving a host name.
    Resolved(Target, Result<Vec<SocketAddr>, LookupError>),
    /// A request to the allocator.
    Request(Request, ReplySender),
    /// The fingerprints of the accepted cluster secrets.
    Secrets(BTreeSet<u64>),
    /// The subnets of this node's addresses.
    OwnSubnets(Vec<Cidr>),
    /// The unreachable peers that own addresses, and that no Kubernetes Node names.
    DeletedNodes(BTreeSet<PeerName>),
    /// Merges the cluster's list of external nodes. See [`ControlPlane::sync_roster`].
    Roster {
        /// The list as the cluster has stored it.
        stored: Option<Box<Roster>>,
        /// The peers that the Kubernetes Nodes name.
        of_nodes: BTreeSet<PeerName>,
        caller: oneshot::Sender<RosterStep>,
    },
    /// Sends a query to a peer.
    Ask(Question, QuerySender),
    /// The answer to a query of another peer.
    Answer {
        from: PeerName,
        /// The asking peer's number for the query.
        id: QueryId,
        result: QueryResult,
    },
    /// The names and multicast groups of this node.
    Entries(Entries),
    /// Calls the function with the control plane.
    Read(Box<dyn FnOnce(&ControlPlane) + Send>),
    /// Lets the function change the control plane.
    Update(ControlPlaneChange),
    /// Like [`Self::Update`], and confirms when the changes are on the disk.
    Change(ControlPlaneChange, CommitSender),
    /// Another module has changed something that the status shows.
    Refresh,
}

/// The queues that the event loop reads. A sender must report a new link in `inputs` before it puts anything
/// about that link into another queue.
pub struct Inbox {
    /// New links, and requests of this node. All that are there are handled before anything else.
    pub inputs: mpsc::Receiver<Input>,
    /// Events of links, and failed attempts to connect.
    pub events: mpsc::Receiver<PeerEvent>,
    /// Reports of the data plane.
    pub reports: mpsc::UnboundedReceiver<DriverEvent>,
    /// New pods of this node. They are announced, so that all peers know them before the API server reports
    /// them.
    pub new_pods: mpsc::Receiver<Vec<PodAddress>>,
}
