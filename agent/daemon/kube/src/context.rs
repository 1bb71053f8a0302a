//! The parts of a running agent that the tasks for its cluster use.

use std::path::PathBuf;

use tokio::sync::{mpsc, watch};
use weave_cni_server::conflist::KubeletConflist;
use weave_containers::OwnPods;
use weave_controllers::attachment::standing::Membership;
use weave_event_loop::EventLoopHandle;
use weave_exit_nodes::RouteFeed;
use weave_policy::Change;
use weave_policy_engine::PolicyHandle;
use weave_proto::peer::ipam::Founding;
use weave_reporting::notes::Notes;
use weave_settings::Target;
use weave_status::StatusReceiver;

/// The handles and settings that [`Cluster::run`](crate::Cluster::run) shares among its tasks.
pub struct AgentContext {
    pub event_loop: EventLoopHandle,
    pub status: StatusReceiver,
    /// The peers that the operator has named. The agent dials them even if no Node has their address.
    pub configured_peers: Vec<Target>,
    /// The network configuration for the container runtime.
    pub conflist: KubeletConflist,
    /// The directory from which the container runtime reads network configurations.
    pub cni_conf_dir: PathBuf,
    /// Whether the cluster migrates from another network. Then only a Node with a label gets the
    /// configuration.
    pub is_migrating: bool,
    /// Whether the packets of pods pass through the agent, wherever the peers are.
    pub always_carries_packets: bool,
    /// Whether the operator has set the IPv6 prefix, even if only to `off`.
    pub has_ipv6_setting: bool,
    /// Whether the operator has set the pod CIDR.
    pub has_range_setting: bool,
    /// The initial allocation of the pod CIDR to peers, if this agent knows it.
    pub founding: Option<Founding>,
    /// The peer that this node was before it lost its store, if pods still have addresses of it.
    pub former_peer: Option<weave_proto::PeerName>,
    /// Receives the problems that the agent's status shows.
    pub notes: Notes,
    /// Whether this peer is a confirmed member of the mesh, and so may give addresses to new pods.
    pub membership: watch::Sender<Membership>,
    /// Whether the IPv6 range of pods contains Services. New pods then get no IPv6 address.
    pub ipv6_overlaps_services: watch::Sender<bool>,
    /// Receives the routes through other nodes.
    pub routes: RouteFeed,
    /// The queue of the task that enforces network policies. `None` if they are not enforced.
    pub policy_changes: Option<mpsc::Sender<Change>>,
    /// Reads the state of the task that enforces network policies.
    pub policies: PolicyHandle,
    /// Receives the workloads of this node's pods. `None` if the flow log is off.
    pub own_pods: Option<watch::Sender<OwnPods>>,
}
