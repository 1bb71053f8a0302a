//! Sends the objects on which network policies depend to the task that enforces them.
//!
//! Pods and namespaces are watched, and Nodes are sent, only while there are policies. The first policies are
//! sent after the lists of these objects. Otherwise, a rule that allows some pods would match none at first,
//! and deny running connections.
//!
//! An object is sent only if its needed parts have changed. This module shares its pods with the receiver, so
//! each is in memory once.
//!
//! All agents see the first policy at the same time, and they may restart or lose their watches together. So
//! in a large cluster, each agent delays its lists of pods and namespaces. A new pod on its node ends the
//! delay, and waits for the policies.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::time::Duration;

use cluster_policy::ClusterPolicyObject;
use discovery::Availability;
use errors::FeedErrors;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::runtime::watcher::Config;
use kube::{Api, Client, Resource};
use resolvers::{RESOLVERS_INTERVAL, find_resolvers};
use sinks::PolicySink;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use weave_policy::{Change, Policy, Update};
use weave_policy_engine::PolicyHandle;
use weave_reporting::notes::{Notes, ProblemKind};

use super::Cluster;
use super::api::{ApiBackoff, random_delay};
use super::api_outage::OUTAGE_GRACE;
use super::context::AgentContext;
use super::list_delay::LARGE_CLUSTER;
use super::nodes::Node;
use super::watcher::{ObjectCache, ObjectSink, run_watcher};

mod cluster_policy;
mod discovery;
mod errors;
pub(super) mod resolvers;
mod selected;
mod sinks;

/// Each agent checks after a time between this and twice this which kinds of policies the cluster has.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(15);
/// How long pods are watched after the last policy was deleted. A list of all pods is expensive, and a policy
/// may be replaced.
const UNUSED_PODS_TTL: Duration = Duration::from_secs(300);
/// The kinds of objects that policies select.
const SELECTED_KINDS: [Source; 3] = [Source::Namespaces, Source::Nodes, Source::Pods];
/// Longest delay of a list. In the largest cluster, 17 agents per second then begin to list 150,000 pods.
const MAX_LIST_DELAY: Duration = Duration::from_secs(300);

/// What the feed reads from the API server. If several fail, the status shows the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    ClusterNetworkPolicies,
    Namespaces,
    NetworkPolicies,
    Nodes,
    Pods,
    /// Which kinds of policies the cluster has.
    Discovery,
    /// The cluster's DNS servers.
    Resolvers,
}

impl Cluster {
    /// Sends the objects on which network policies depend, if the agent enforces policies.
    pub(super) async fn watch_policies(&self, context: &AgentContext) {
        if let Some(changes) = &context.policy_changes {
            let client = self.client.clone();
            let nodes = self.nodes.clone();
            let feed = PolicyFeed::new(client, nodes, changes, &context.policies, &context.notes);
            PolicyFeed { saved_peers: self.saved_peers, ..feed }.run().await;
        }
    }
}

/// The state that the watchers share.
struct PolicyFeed<'a> {
    client: Client,
    nodes: watch::Receiver<ObjectCache<Node>>,
    changes: &'a mpsc::Sender<Change>,
    /// The task that enforces the policies, and receives `changes`.
    engine: &'a PolicyHandle,
    notes: &'a Notes,
    /// The kinds of which the cluster has at least one policy.
    kinds_in_use: watch::Sender<BTreeSet<Source>>,
    /// Whether a policy has had domain names since the agent started.
    has_seen_domains: watch::Sender<bool>,
    /// Those of `SELECTED_KINDS` whose first list was sent.
    listed: watch::Sender<BTreeSet<Source>>,
    errors: FeedErrors,
    outage_grace: Duration,
    discovery_interval: Duration,
    unused_pods_ttl: Duration,
    /// The delay of this agent's lists in the largest cluster.
    list_delay: Duration,
    /// The number of peers in the store. It shows that the cluster is large before its Nodes are listed.
    saved_peers: usize,
}

impl<'a> PolicyFeed<'a> {
    fn new(
        client: Client,
        nodes: watch::Receiver<ObjectCache<Node>>,
        changes: &'a mpsc::Sender<Change>,
        engine: &'a PolicyHandle,
        notes: &'a Notes,
    ) -> Self {
        Self {
            client,
            nodes,
            changes,
            engine,
            notes,
            kinds_in_use: watch::Sender::default(),
            has_seen_domains: watch::Sender::default(),
            listed: watch::Sender::default(),
            errors: FeedErrors::default(),
            outage_grace: OUTAGE_GRACE,
            discovery_interval: DISCOVERY_INTERVAL,
            unused_pods_ttl: UNUSED_PODS_TTL,
            list_delay: random_delay(MAX_LIST_DELAY),
            saved_peers: 0,
        }
    }

    /// Runs all watchers. Never returns.
    async fn run(&self) {
        let policies = PolicySink {
            feed: self,
            source: Source::NetworkPolicies,
            object_kind: "NetworkPolicy",
            problem_kind: ProblemKind::NetworkPolicies,
            trim: |policy: NetworkPolicy| Policy::from_network_policy(&policy),
            to_change: Change::NetworkPolicies,
            problems_by_policy: BTreeMap::new(),
        };
        tokio::join!(
            run_watcher(self.api(), Config::default(), policies),
            self.watch_cluster_policies(),
            self.watch_selected_objects(),
            self.send_resolvers(),
            self.errors.report(self.notes, self.outage_grace)
        );
    }

    fn api<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.client.clone())
    }

    fn cluster_policy_sink(&self) -> PolicySink<'_, ClusterPolicyObject> {
        PolicySink {
            feed: self,
            source: Source::ClusterNetworkPolicies,
            object_kind: "ClusterNetworkPolicy",
            problem_kind: ProblemKind::ClusterNetworkPolicies,
            trim: |object: ClusterPolicyObject| object.into_policy(),
            to_change: Change::ClusterNetworkPolicies,
            problems_by_policy: BTreeMap::new(),
        }
    }

    /// Watches ClusterNetworkPolicies while the cluster has this kind of objects.
    async fn watch_cluster_policies(&self) {
        let mut availability = self.wait_for_discovery(None).await;
        loop {
            match availability {
                Availability::Served(_) => {}
                Availability::Absent => self.cluster_policy_sink().apply(Update::All(BTreeMap::new())).await,
                Availability::Withdrawn | Availability::Unreadable => {
                    // The last known policies still select pods.
                    self.kinds_in_use.send_if_modified(|kinds| kinds.insert(Source::ClusterNetworkPolicies));
                    self.send_policies(Change::UnreadableClusterNetworkPolicies).await;
                }
            }

            let watcher = async move {
                let Availability::Served(version) = availability else { return pending().await };
                let objects = Api::all_with(self.client.clone(), &version);
                run_watcher(objects, Config::default(), self.cluster_policy_sink()).await;
            };
            availability = tokio::select! {
                () = watcher => return,
                answer = self.wait_for_discovery(Some(availability)) => answer,
            };
            self.errors.set(Source::ClusterNetworkPolicies, None);
        }
    }

    /// Sends the addresses of the cluster's DNS servers, from the first policy with domain names on.
    async fn send_resolvers(&self) {
        // This cannot fail, because the sender is a part of `self`.
        let _ = self.has_seen_domains.subscribe().wait_for(|has_seen| *has_seen).await;
        let mut backoff = ApiBackoff::default();
        loop {
            let found = find_resolvers(&self.client).await;
            self.errors.set(Source::Resolvers, found.as_ref().err());
            match found {
                Ok(resolvers) => {
                    // A new cluster may get its DNS server at any moment.
                    let interval =
                        if resolvers.is_empty() { self.discovery_interval } else { RESOLVERS_INTERVAL };
                    self.send(Change::Resolvers(resolvers)).await;
                    backoff.reset();
                    sleep(interval + random_delay(interval)).await;
                }
                Err(error) => sleep(error.retry_delay(&mut backoff)).await,
            }
        }
    }

    /// Returns the number of Nodes as soon as they are listed, or `None` if the agent stops before that.
    async fn wait_for_node_count(&self) -> Option<usize> {
        let mut cache = self.nodes.clone();
        let listed = cache.wait_for(|cache| cache.objects.is_some()).await;
        match listed {
            Ok(cache) => cache.objects.as_ref().map(BTreeMap::len),
            Err(_closed) => None,
        }
    }

    async fn send(&self, change: Change) {
        // The receiver ends only with the agent.
        let _ = self.changes.send(change).await;
    }

    /// Sends policies after the lists of the objects that they select. If these lists are delayed, new pods
    /// wait meanwhile.
    async fn send_policies(&self, change: Change) {
        let is_large = self.saved_peers >= LARGE_CLUSTER
            || self.wait_for_node_count().await.is_some_and(|count| count >= LARGE_CLUSTER);
        let _hold = if is_large { Some(self.engine.gate().hold()) } else { None };
        // This cannot fail, because the sender is a part of `self`.
        let _ = self.listed.subscribe().wait_for(|listed| listed.len() == SELECTED_KINDS.len()).await;
        self.send(change).await;
    }
}

#[cfg(test)]
mod tests;
