//! The parts of a running agent that the tasks for its cluster use.

use std::path::PathBuf;

use tokio::sync::{mpsc, watch};
use weave_base::notes::Notes;
use weave_cni_server::conflist::Conflist;
use weave_node::policy::PolicyHandle;
use weave_policy::Change;
use weave_proto::peer::ipam::Founding;

use crate::config::Target;
use crate::event_loop::EventLoopHandle;
use crate::status::StatusReceiver;

/// Topic of the warning that the API server is unreachable.
pub(super) const API_SERVER: &str = "API server";
/// Topic of the warning that the container runtime uses another network.
pub(crate) const OTHER_NETWORK: &str = "other network";
/// Topic of the warning that the agent may not read the objects for network policies.
pub(super) const POLICY_ACCESS: &str = "permissions for network policies";
/// Topic of the warning that the objects for network policies cannot be read for another reason.
pub(super) const STALE_POLICIES: &str = "updates of network policies";
/// Topic of the warning about policies of a kind or a version that the agent cannot enforce.
pub(super) const UNSUPPORTED_POLICIES: &str = "kinds of network policies";
/// Topic of warnings about the contents of NetworkPolicies.
pub(super) const NETWORK_POLICIES: &str = "NetworkPolicies";
/// Topic of warnings about the contents of ClusterNetworkPolicies.
pub(super) const CLUSTER_NETWORK_POLICIES: &str = "ClusterNetworkPolicies";

/// The parts of a running agent that the tasks for its cluster use.
pub(crate) struct AgentContext {
    /// The agent's event loop.
    pub event_loop: EventLoopHandle,
    /// The agent's status.
    pub status: StatusReceiver,
    /// Peers that the operator configured.
    pub configured_peers: Vec<Target>,
    /// The network configuration for the container runtime.
    pub conflist: Conflist,
    /// The directory from which the container runtime reads network configurations.
    pub cni_conf_dir: PathBuf,
    /// Whether the cluster migrates from another network. Then only a Node with a label gets the configuration.
    pub is_migrating: bool,
    /// The first split of the range, if this agent knows it.
    pub founding: Option<Founding>,
    /// Warnings for the status, by topic.
    pub notes: Notes,
    /// Whether this peer may give out addresses. Initially false if no Node names this peer.
    pub is_member: watch::Sender<bool>,
    /// The queue of the task that enforces network policies. `None` if they are not enforced.
    pub policy_changes: Option<mpsc::Sender<Change>>,
    /// Access to that task.
    pub policies: PolicyHandle,
}
