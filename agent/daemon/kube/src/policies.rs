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

use cluster_policy::{Availability, ClusterPolicyObject, Discovery};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::runtime::watcher::Config;
use kube::{Api, Client, Resource, ResourceExt};
use resolvers::{RESOLVERS_INTERVAL, find_resolvers};
use sinks::{PolicySink, SelectedSink};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weave_node::policy::PolicyHandle;
use weave_policy::v1::{Namespace, Pod};
use weave_policy::{Change, Compiler, Labels, PodPool, Pods, Policy, Update};
use weave_reporting::notes::{Notes, ProblemKind};

use super::Cluster;
use super::api::{ApiBackoff, ApiError, ApiErrorKind, random_delay};
use super::context::AgentContext;
use super::list_delay::{LARGE_CLUSTER, scale_delay};
use super::nodes::Node;
use super::tasks::OUTAGE_GRACE;
use super::watcher::{ObjectCache, ObjectSink, run_delayed_watcher, run_watcher};

mod cluster_policy;
pub(super) mod resolvers;
mod sinks;

/// Each agent checks after a time between this and twice this which kinds of policies the cluster has.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(15);
/// How long pods are watched after the last policy was deleted. A list of all pods is expensive, and a policy
/// may be replaced.
const UNUSED_PODS_TTL: Duration = Duration::from_secs(300);
/// The kinds of objects that policies select.
const SELECTED_KINDS: [Source; 3] = [Source::Namespaces, Source::Nodes, Source::Pods];
/// Selects the pods that can have an address. A pod without one is needed too, because its node applies
/// policies before it starts.
const RUNNING_PODS: &str = "spec.nodeName!=,status.phase!=Succeeded,status.phase!=Failed";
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
    /// The kinds of policies that exist.
    policies: watch::Sender<BTreeSet<Source>>,
    /// Whether a policy has had domain names since the agent started.
    has_seen_domains: watch::Sender<bool>,
    /// Those of `SELECTED_KINDS` whose first list was sent.
    listed: watch::Sender<BTreeSet<Source>>,
    /// The last error of each watcher that fails.
    errors: watch::Sender<BTreeMap<Source, ApiError>>,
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
            policies: watch::Sender::default(),
            has_seen_domains: watch::Sender::default(),
            listed: watch::Sender::default(),
            errors: watch::Sender::default(),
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
            kind: Source::NetworkPolicies,
            object_kind: "NetworkPolicy",
            problem_kind: ProblemKind::NetworkPolicies,
            trim: |policy: NetworkPolicy| Policy::from_network_policy(&policy),
            to_change: Change::NetworkPolicies,
            problems: BTreeMap::new(),
        };
        tokio::join!(
            run_watcher(self.api(), Config::default(), policies),
            self.watch_cluster_policies(),
            self.watch_selected_objects(),
            self.send_resolvers(),
            self.report_errors()
        );
    }

    fn api<K: Resource<DynamicType = ()>>(&self) -> Api<K> {
        Api::all(self.client.clone())
    }

    fn cluster_policy_sink(&self) -> PolicySink<'_, ClusterPolicyObject> {
        PolicySink {
            feed: self,
            kind: Source::ClusterNetworkPolicies,
            object_kind: "ClusterNetworkPolicy",
            problem_kind: ProblemKind::ClusterNetworkPolicies,
            trim: |object: ClusterPolicyObject| object.into_policy(),
            to_change: Change::ClusterNetworkPolicies,
            problems: BTreeMap::new(),
        }
    }

    /// Watches ClusterNetworkPolicies while the cluster has this kind of objects.
    async fn watch_cluster_policies(&self) {
        let mut availability = self.wait_for_discovery(None).await;
        loop {
            match availability {
                Availability::Served(_) => {}
                Availability::Absent => self.cluster_policy_sink().apply(Update::All(BTreeMap::new())).await,
                Availability::Unreadable => {
                    // The last known policies still select pods.
                    self.policies.send_if_modified(|kinds| kinds.insert(Source::ClusterNetworkPolicies));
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
            self.set_error(Source::ClusterNetworkPolicies, None);
        }
    }

    /// Returns whether the cluster has ClusterNetworkPolicies, as soon as this differs from `last`.
    ///
    /// An API server that starts may omit the kind for a moment. So known policies are dropped only after two
    /// such answers in a row.
    async fn wait_for_discovery(&self, last: Option<Availability>) -> Availability {
        let mut backoff = ApiBackoff::default();
        let mut was_absent = false;
        loop {
            let discovered = cluster_policy::discover(&self.client).await;
            self.set_error(Source::Discovery, discovered.as_ref().err());
            match discovered {
                Ok(Discovery { availability: answer, warning }) => {
                    self.notes.set(ProblemKind::UnsupportedPolicies, warning);
                    let is_absent = answer == Availability::Absent;
                    if Some(answer) != last {
                        let needs_second_answer =
                            is_absent && !was_absent && self.knows_cluster_policies().await;
                        if !needs_second_answer {
                            return answer;
                        }
                    }
                    was_absent = is_absent;
                    backoff.reset();
                    sleep(self.discovery_interval + random_delay(self.discovery_interval)).await;
                }
                Err(error) => sleep(error.retry_delay(&mut backoff)).await,
            }
        }
    }

    /// Returns whether ClusterNetworkPolicies are in force, also those that the last run has saved.
    async fn knows_cluster_policies(&self) -> bool {
        let is_listed = self.policies.borrow().contains(&Source::ClusterNetworkPolicies);
        let has_any =
            |compiler: &Compiler| compiler.cluster().policies.keys().any(|name| name.namespace.is_empty());
        is_listed || self.engine.read(has_any).await == Some(true)
    }

    /// Sends the addresses of the cluster's DNS servers, from the first policy with domain names on.
    async fn send_resolvers(&self) {
        let _ = self.has_seen_domains.subscribe().wait_for(|has_seen| *has_seen).await;
        let mut backoff = ApiBackoff::default();
        loop {
            let found = find_resolvers(&self.client).await;
            self.set_error(Source::Resolvers, found.as_ref().err());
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

    /// Watches the objects that policies select while there are policies.
    async fn watch_selected_objects(&self) {
        let mut policies = self.policies.subscribe();
        while policies.wait_for(|kinds| !kinds.is_empty()).await.is_ok() {
            let watchers =
                async { tokio::join!(self.watch_namespaces(), self.forward_nodes(), self.watch_pods()) };
            tokio::select! {
                _ = watchers => return,
                () = self.wait_until_unused() => {}
            }

            self.listed.send_replace(BTreeSet::new());
            self.errors.send_modify(|errors| errors.retain(|kind, _| !SELECTED_KINDS.contains(kind)));
            self.send(Change::Pods(Update::All(BTreeMap::new()))).await;
            self.send(Change::Nodes(Update::All(BTreeMap::new()))).await;
            self.send(Change::Namespaces(Update::All(BTreeMap::new()))).await;
        }
    }

    async fn watch_namespaces(&self) {
        let trim = |object: &Namespace, _: &BTreeMap<String, Labels>| {
            (object.name_any(), object.labels().iter().collect::<Labels>())
        };
        let sink = SelectedSink {
            feed: self,
            kind: Source::Namespaces,
            trim,
            to_change: Change::Namespaces,
            known: BTreeMap::new(),
        };
        run_delayed_watcher(self.api::<Namespace>(), Config::default(), sink, |added| self.delay_list(added))
            .await;
    }

    async fn watch_pods(&self) {
        // After a restart, the list shares the pods that were read from the disk.
        let known = self.engine.read(|compiler| compiler.cluster().pods.clone()).await.unwrap_or_default();
        let mut pool = PodPool::default();
        let trim = |object: &Pod, known: &Pods| {
            let pod = weave_policy::Pod::from(object);
            let known = known.get(&pod.object_name());
            let pod = pool.share(pod, known);
            (pod.object_name(), pod)
        };
        let sink = SelectedSink { feed: self, kind: Source::Pods, trim, to_change: Change::Pods, known };
        let selection = Config::default().fields(RUNNING_PODS);
        run_delayed_watcher(self.api::<Pod>(), selection, sink, |added| self.delay_list(added)).await;
    }

    /// Sends the Nodes that the agent watches anyway, whenever their labels or addresses change.
    async fn forward_nodes(&self) {
        let mut cache = self.nodes.clone();
        let mut last_sent = None;
        loop {
            let nodes: Option<BTreeMap<_, _>> = {
                let cache = cache.borrow_and_update();
                self.set_error(Source::Nodes, cache.last_error.as_ref());
                let nodes = cache.objects.as_ref();
                nodes.map(|all| {
                    all.iter().map(|(name, node)| (name.clone(), node.selectable.clone())).collect()
                })
            };
            if let Some(nodes) = nodes
                && last_sent.as_ref() != Some(&nodes)
            {
                last_sent = Some(nodes.clone());
                self.send(Change::Nodes(Update::All(nodes))).await;
                self.listed.send_if_modified(|kinds| kinds.insert(Source::Nodes));
            }
            if cache.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits before a list: for this agent's delay plus `added`, the extra delay after slow lists. A new pod
    /// ends the wait.
    async fn delay_list(&self, added: Duration) {
        tokio::select! {
            () = async { sleep(added + scale_delay(self.list_delay, self.count_nodes().await)).await } => {}
            () = self.engine.gate().wait_for_new_pod() => {}
        }
    }

    /// Returns the number of Nodes as soon as they are listed.
    async fn count_nodes(&self) -> usize {
        let mut cache = self.nodes.clone();
        let listed = cache.wait_for(|cache| cache.objects.is_some()).await;
        listed.ok().and_then(|cache| cache.objects.as_ref().map(BTreeMap::len)).unwrap_or_default()
    }

    /// Returns when there has been no policy for [`Self::unused_pods_ttl`].
    async fn wait_until_unused(&self) {
        let mut policies = self.policies.subscribe();
        while policies.wait_for(BTreeSet::is_empty).await.is_ok() {
            let next_policy = policies.wait_for(|kinds| !kinds.is_empty());
            if timeout(self.unused_pods_ttl, next_policy).await.is_err() {
                return;
            }
        }
    }

    async fn send(&self, change: Change) {
        // The receiver ends only with the agent.
        let _ = self.changes.send(change).await;
    }

    /// Sends policies after the lists of the objects that they select. If these lists are delayed, new pods
    /// wait meanwhile.
    async fn send_policies(&self, change: Change) {
        let is_large = self.saved_peers >= LARGE_CLUSTER || self.count_nodes().await >= LARGE_CLUSTER;
        let _hold = if is_large { Some(self.engine.gate().hold()) } else { None };
        let _ = self.listed.subscribe().wait_for(|listed| listed.len() == SELECTED_KINDS.len()).await;
        self.send(change).await;
    }

    fn set_error(&self, kind: Source, error: Option<&ApiError>) {
        self.errors.send_if_modified(|errors| match error {
            Some(error) => errors.insert(kind, error.clone()).as_ref() != Some(error),
            None => errors.remove(&kind).is_some(),
        });
    }

    /// Warns while a watcher fails: at once if it lacks a permission, otherwise if it keeps failing.
    async fn report_errors(&self) {
        let mut errors = self.errors.subscribe();
        let mut failing_since = None;
        loop {
            let (forbidden, other): (Vec<_>, Vec<_>) = errors
                .borrow_and_update()
                .values()
                .cloned()
                .partition(|error| error.kind == ApiErrorKind::Forbidden);
            self.notes.set(ProblemKind::PolicyAccess, forbidden.first().map(stale_warning));

            let now = Instant::now();
            failing_since = if other.is_empty() { None } else { failing_since.or(Some(now)) };
            // The end of the grace period, while that lies ahead.
            let due = failing_since.map(|since| since + self.outage_grace).filter(|due| now < *due);
            let overdue = if due.is_none() { other.first() } else { None };
            self.notes.set(ProblemKind::StalePolicies, overdue.map(stale_warning));

            tokio::select! {
                _ = errors.changed() => {}
                () = sleep_until(due.unwrap_or(now)), if due.is_some() => {}
            }
        }
    }
}

fn stale_warning(error: &ApiError) -> String {
    format!("network policies are not up to date: {error}")
}

#[cfg(test)]
mod tests;
