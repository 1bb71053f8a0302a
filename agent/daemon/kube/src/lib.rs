//! The agent in a Kubernetes cluster.
//!
//! `launch` calls `Cluster::open`, waits for `Cluster::join`, and then runs the tasks with `Cluster::run`.
//! The agent uses these objects (the *conflist* is the CNI configuration for the container runtime):
//!
//! ```text
//!   Nodes ─────────> targets of the mesh, registered peers and their keys, peers that are gone for good
//!   Secret ────────> the cluster secret: filled by the first agent, copied to each node
//!   ConfigMap ─────> the first split of the range: filled by the first agent
//!   ConfigMap <────> the machines outside the cluster, with a copy of the ring
//!   ConfigMap ─────> the routes through other nodes
//!   agent status ──> the conflist, conditions of the Node, Events
//!   policies, pods, namespaces, Nodes ──> the task that enforces network policies
//! ```
//!
//! The *ring* is the table that says which peer owns which addresses of the pod CIDR, and the *first split*
//! is its initial content. *Targets* are the addresses that the agent dials.
//!
//! No object of Kubernetes leaves this crate. Pods keep their network without the API server, and an agent
//! that has a ring starts and runs without it. An API server that does not answer never causes a decision.
//!
//! Permissions of the service account:
//!
//! | resource | verbs | for |
//! |---|---|---|
//! | nodes | list, watch | targets and registered peers: [`nodes`], [`peer_removal`]; network policies: [`policies`] |
//! | nodes/status | patch | annotations and two conditions of the own Node |
//! | pods, namespaces | list, watch | what network policies select: [`policies`], [`workloads`]; the pods of this node: [`own_pods`] |
//! | networkpolicies (networking.k8s.io) | list, watch | [`policies`] |
//! | clusternetworkpolicies (policy.networking.k8s.io) | list, watch | [`policies`], if the cluster has these objects |
//! | adminnetworkpolicies, baselineadminnetworkpolicies (the same group) | list | warn that they are not enforced |
//! | services | get | [`service_lookup`]; check that the range does not contain the address of `kubernetes`: [`service_range`] |
//! | servicecidrs (networking.k8s.io) | list | [`service_range`] for all Services, if the cluster has these objects |
//! | secret `weave-net-secret`, own namespace | get, list, watch, patch | [`secret`] |
//! | configmap `weave-net-universe`, own namespace | get, list, watch, patch | [`universe`] |
//! | configmap `weave-net-outside`, own namespace | get, list, watch, patch | [`outside`] |
//! | configmap `weave-net-routes`, own namespace | list, watch | [`routes`] |
//! | configmaps `kube-proxy` and `kubeadm-config` | get | [`pod_cidr`] |
//! | the own daemonset | get | [`update_strategy`], [`rollout`] |
//! | events | list | [`cni_dirs`] |
//! | events in `default` | create | report problems of the Node: [`report`] |

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

mod agent_end;
mod api;
mod api_outage;
mod cni_dirs;
mod condition;
mod conflist_sync;
mod context;
mod cut_off;
mod daemon_set;
mod dual_stack;
mod episode;
mod events;
mod join;
mod list_delay;
mod membership;
mod mesh_sync;
mod migration;
mod node_access;
mod nodes;
mod object_sync;
mod outside;
mod own_pods;
mod own_removal;
mod peer_removal;
mod plugins;
mod pod_cidr;
mod policies;
mod problems;
mod registration;
mod report;
mod rollout;
mod routes;
mod scheduling;
mod secret;
mod service_lookup;
mod service_range;
mod stalled_update;
mod tasks;
mod universe;
mod update_strategy;
mod watcher;
mod workloads;

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, random_delay};
use k8s_openapi::NamespaceResourceScope;
use kube::{Api, Client, Resource};
use list_delay::{MAX_NODE_LIST_DELAY, watch_nodes};
use serde_json::Value;
use tokio::sync::{Notify, watch};
use watcher::ObjectCache;
use weave_os::task::{self, Task};
use weave_proto::{Cidr, Ipv6Prefix, PeerKey, PeerName};
use weave_settings::{IpallocInit, KubernetesSettings, NetworkSettings};
use weave_state_files::data_dir::DataFile;
use weave_store::Loaded;

pub use agent_end::report_end;
pub(crate) use api::AccessError;
pub use context::AgentContext;
pub use join::JoinResult;
pub use membership::{RemovedForGood, has_pods};
pub use migration::status::migration_status;
pub use node_access::NodeAccessError;
pub use pod_cidr::PodCidrChoice;
pub use rollout::RolloutError;
pub use service_lookup::find_service;
pub use workloads::list_workloads;

/// Minimum delay between two changes of the Node. The watch needs a moment to report the first one.
const PATCH_INTERVAL: Duration = Duration::from_secs(2);

/// The connection of this agent to its cluster.
pub struct Cluster {
    client: Client,
    /// Namespace of the agents' Secret and ConfigMap.
    namespace: String,
    /// Name of this Node.
    node: String,
    /// Name of this peer.
    name: PeerName,
    key: PeerKey,
    range: Cidr,
    ipv6_prefix: Option<Ipv6Prefix>,
    /// Whether the agent encrypts all packets.
    encrypts: bool,
    init: IpallocInit,
    /// Whether the store contains a ring.
    has_ring: bool,
    /// Whether this agent has just replaced a ready one. Its peer has then not been away.
    follows_ready_agent: bool,
    /// This node's copy of the Secret. `None` if the operator configured a secret.
    secret_copy: Option<DataFile>,
    /// Whether the Nodes are the targets. Otherwise the operator configured a list of peers.
    uses_node_targets: bool,
    /// How long a peer must be gone before it is removed.
    reclaim_after: Duration,
    nodes: watch::Receiver<ObjectCache<nodes::Node>>,
    /// Whether this agent's ring contains the roster of outside machines. Until then, it removes no peer.
    has_roster: watch::Sender<bool>,
    /// The number of peers in the store at the start.
    saved_peers: usize,
    /// Ends the delay of the first list of Nodes.
    needs_nodes: Arc<Notify>,
    _node_watcher: Task,
}

/// Why [`Cluster::open`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error(
        "--kubernetes needs the name of this Node: set NODE_NAME from spec.nodeName in the manifest, or use --node-name"
    )]
    NoName,
    #[error(
        "--kubernetes needs the address of the API server: a pod has KUBERNETES_SERVICE_HOST and _PORT; elsewhere use \
         --api-server https://HOST:PORT"
    )]
    NoServer,
    #[error(transparent)]
    Access(#[from] AccessError),
}

impl Cluster {
    /// Prepares access to the cluster that the settings name, and starts to watch its Nodes.
    pub fn open(
        config: &KubernetesSettings,
        network: &NetworkSettings,
        init: &IpallocInit,
        secret_copy: Option<DataFile>,
        loaded: &Loaded,
    ) -> Result<Self, ClusterError> {
        let saved_peers = loaded.peers.len();
        let node = config.node_name().ok_or(ClusterError::NoName)?.to_owned();
        let server = config.api_server().ok_or(ClusterError::NoServer)?;
        let client = api::connect(&server, config)?;

        let (cache, nodes) = watch::channel(ObjectCache::default());
        let needs_nodes = Arc::new(Notify::new());
        let delay = random_delay(MAX_NODE_LIST_DELAY);
        let watcher = watch_nodes(client.clone(), cache, delay, saved_peers, Arc::clone(&needs_nodes));
        Ok(Self {
            client,
            namespace: api::namespace(&config.service_account)?,
            node,
            name: loaded.identity.name(),
            key: loaded.identity.key(),
            range: network.range,
            ipv6_prefix: network.ipv6_prefix,
            encrypts: network.encrypt.is_always(),
            init: init.clone(),
            has_ring: loaded.founding().is_some(),
            follows_ready_agent: false,
            secret_copy,
            uses_node_targets: config.kube_peers.0.is_empty(),
            reclaim_after: config.reclaim_after,
            nodes,
            has_roster: watch::Sender::new(false),
            saved_peers,
            needs_nodes,
            _node_watcher: task::spawn("node watcher", watcher),
        })
    }

    /// Sets whether this agent has just replaced a ready one. It then starts without waiting for the API
    /// server.
    #[must_use]
    pub fn after_ready_agent(self, follows_ready_agent: bool) -> Self {
        Self { follows_ready_agent, ..self }
    }

    /// Notes that the agent has taken over the encryption of its mesh.
    pub const fn start_encrypting(&mut self) {
        self.encrypts = true;
    }

    /// Returns access to objects in the namespace of the agents.
    fn objects<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<K> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Returns the agent's own Node. `None` if it does not exist, or if the cache is not up to date.
    fn own_node<'a>(&self, cache: &'a ObjectCache<nodes::Node>) -> Option<&'a nodes::Node> {
        cache.current()?.get(&self.node)
    }

    /// Changes annotations or conditions of this Node.
    async fn patch_node(&self, patch: &Value) -> Result<(), ApiError> {
        nodes::patch(&self.client, &self.node, patch).await
    }
}
