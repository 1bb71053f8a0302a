//! The protocol between the command line tool and the agent.
//!
//! A connection carries one request and its answer, each as a JSON line. Only the answer to
//! [`Request::Query`] has several lines.
//!
//! ```text
//!   weave connect 10.0.0.7      {"command":"connect","peers":["10.0.0.7"],"replace":false}
//!   the agent                   {"done":{"message":"..."}}
//!                          or   {"failed":{"code":"invalid","message":"..."}}
//! ```

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::directory::{DnsRequest, DnsStatus, GroupStatus};
use super::members::{MembersAnswer, MembersRequest};
use super::migration::MigrationStatus;
use super::status::Status;
use crate::PeerName;
pub use crate::failure::{Failure, FailureCode};
use crate::peer::Query;
use crate::peer::trace::PacketContent;

/// File name of the socket in the agent's run directory.
pub const SOCKET: &str = "weave.sock";

/// The longest request in bytes, including the newline. The policies of a mesh fit into it, and the keys of
/// all its peers.
pub const MAX_REQUEST: usize = 8 * 1024 * 1024;

/// The longest answer in bytes, including the newline. The status of 5,000 peers with 8 links each takes
/// about 10 MB.
pub const MAX_ANSWER: usize = 64 * 1024 * 1024;

/// Added to the time limit of a query, for the agent's own work on a busy node.
const QUERY_MARGIN: Duration = Duration::from_secs(10);

/// A request to the agent.
// Variants without fields have braces, because serde does not apply `deny_unknown_fields` to unit variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "lowercase", deny_unknown_fields)]
pub enum Request {
    /// Returns the status document.
    Status {},
    /// Adds *targets*: addresses that the agent dials to find peers.
    Connect {
        /// Targets as `host` or `host:port`.
        peers: Vec<String>,
        /// Whether they replace all earlier targets.
        #[serde(default)]
        replace: bool,
    },
    /// Removes targets.
    Forget {
        /// Targets as they were added.
        peers: Vec<String>,
    },
    /// Removes a peer for good, and gives its addresses to others.
    RmPeer {
        /// Its short name, or its host name if no other peer has the same.
        peer: String,
        /// Whether to remove it even if its node or its containers still reply to pings.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        force: bool,
    },
    /// Returns the join token for a further node. It contains the cluster secret.
    Token {
        /// Addresses of this node as `host` or `host:port`. If empty, the agent finds them.
        #[serde(default)]
        addresses: Vec<String>,
    },
    /// Closes the node's own address to containers, also after a restart.
    Hide {},
    /// Opens the node's own programs to the containers of all nodes, also after a restart.
    Expose {},
    /// Opens them only to the containers of this node, which is the default on hosts.
    ExposeLocally {},
    /// Gives the node an extra address of the range, also after a restart.
    AddAddress {
        /// A free address, or one that was added before.
        address: IpAddr,
    },
    /// Frees an extra address of the node.
    RemoveAddress {
        /// Nothing changes if it is not an extra address of the node.
        address: IpAddr,
    },
    /// Returns the objects on which network policies depend.
    Policies {
        /// The pods that the answer must have. `None` for all.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pods: Option<PodSelection>,
    },
    /// Returns the address and ports of a Service of Kubernetes.
    Service {
        /// The Service's namespace.
        namespace: String,
        /// The Service's name.
        name: String,
    },
    /// Sends a query to each of these peers. The answer has a line per peer, in the order in which they
    /// answer, and then [`Answer::Done`]. If the client closes the connection, the peers stop their work.
    Query(PeerQuery),
    /// Reads or changes DNS names.
    Dns {
        /// What to do.
        request: DnsRequest,
    },
    /// Changes the member list of a locked mesh, or its admin key.
    Members {
        /// What to do.
        request: MembersRequest,
    },
    /// Returns the multicast groups with their members.
    Groups {},
    /// Asks the API server of Kubernetes how far the migration from another network is.
    Migration {},
    /// Gives all addresses of this peer to another one. The node's pods lose their network.
    Leave {},
    /// Stops the agent, and leaves the data path as it is.
    Shutdown {},
}

/// The pods that a question about network policies needs. All pods of a large cluster do not fit into an
/// answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodSelection {
    /// The pods of this node.
    Local,
    /// The pods with these addresses or names, and those of workloads with these names. A name is
    /// `namespace/name`.
    Named(Vec<String>),
    /// The pod with this name. The answer also has the field `connectivity`: who may connect to the pod, and
    /// to whom it may connect.
    Connectivity(String),
    /// One pod of each workload and set of labels in these namespaces, or in all if the list is empty. The
    /// answer also has all nodes. If the agent does not watch these objects, it lists them now.
    Workloads(Vec<String>),
}

impl PodSelection {
    /// The workloads of all namespaces, which the released format encodes as an empty list.
    pub const ALL_WORKLOADS: Self = Self::Workloads(Vec::new());
}

/// A query to several peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerQuery {
    /// The peers. The agent itself may be among them.
    pub peers: Vec<PeerName>,
    /// The query.
    pub query: Query,
    /// The longest time for each peer, in seconds.
    pub timeout: u32,
    /// The number of peers that are asked at the same time. [`Self::time_limit`] counts zero as one.
    pub parallel: u32,
}

impl PeerQuery {
    /// Returns how long the whole query takes if every peer times out, plus a margin.
    pub fn time_limit(&self) -> Duration {
        let peers = self.peers.len() as u64;
        let rounds = peers.div_ceil(self.parallel.max(1).into());
        let seconds = rounds.saturating_mul(self.timeout.into());
        Duration::from_secs(seconds).saturating_add(QUERY_MARGIN)
    }
}

/// The agent's answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    /// The status document.
    Status(Box<Status>),
    /// The pods, namespaces, nodes and policies that the agent knows: a `ClusterState` of the crate
    /// `weave-policy`.
    Policies(serde_json::Value),
    /// The requested Service.
    Service(ServiceAddress),
    /// The state of the DNS server.
    Dns(DnsStatus),
    /// The result of a request about a locked mesh.
    Members(MembersAnswer),
    /// The multicast groups.
    Groups(Vec<GroupStatus>),
    /// How far the migration is.
    Migration(MigrationStatus),
    /// One peer's result of a [`Request::Query`].
    Peer(PeerAnswer),
    /// The request succeeded.
    Done(Done),
    /// The request failed. After [`FailureCode::TimedOut`], it may still take effect.
    Failed(Failure),
}

/// Where pods reach a Service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceAddress {
    /// Its cluster IP. For a dual-stack Service, the IPv4 one.
    pub address: IpAddr,
    /// Its cluster IP of IPv6, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<IpAddr>,
    /// Its TCP and UDP ports, each as the packet that would test it.
    pub ports: Vec<PacketContent>,
}

/// The result of a query to one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerAnswer {
    /// The peer.
    pub peer: PeerName,
    /// Its answer, or the reason why there is none.
    pub result: Result<serde_json::Value, Failure>,
}

/// The result of a successful request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Done {
    /// The text for the operator.
    pub message: String,
}

#[cfg(test)]
mod tests;
