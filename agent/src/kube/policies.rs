//! Sends the objects on which network policies depend to the task that enforces them.
//!
//! Pods, namespaces and Nodes are watched only while there are policies. The first policies are sent after the lists of these
//! objects. Otherwise, a rule that allows some pods would match none at first, and deny running connections.
//!
//! This module keeps no objects but the names of the policies. So it also sends objects whose needed parts have not changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster_policy::{Availability, ClusterPolicyObject};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::{Api, Client, Resource, ResourceExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use weave_base::notes::Notes;
use weave_policy::{Change, ObjectName, Policy, Problem, Update};

use super::Cluster;
use super::api::{ApiBackoff, ApiError, ApiErrorKind, random_delay};
use super::context::{
    AgentContext, CLUSTER_NETWORK_POLICIES, NETWORK_POLICIES, POLICY_ACCESS, STALE_POLICIES,
    UNSUPPORTED_POLICIES,
};
use super::tasks::OUTAGE_GRACE;
use super::watcher::{ObjectSink, run_watcher};

mod cluster_policy;

/// Each agent checks after a time between this and twice this which kinds of policies the cluster has.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(15);
/// The key of these checks in [`PolicyFeed::errors`].
const DISCOVERY_KEY: &str = "discovery";
/// How long pods are watched after the last policy was deleted. A list of all pods is expensive, and a policy may be replaced.
const UNUSED_PODS_TTL: Duration = Duration::from_secs(300);
/// The kinds of objects that policies select.
const SELECTED_KINDS: [&str; 3] = ["Namespaces", "Nodes", "Pods"];
/// Maximum number of problems of policies in the status. The log has all.
const MAX_SHOWN_PROBLEMS: usize = 3;

impl Cluster {
    /// Sends the objects on which network policies depend, if the agent enforces policies.
    pub(super) async fn watch_policies(&self, context: &AgentContext) {
        if let Some(changes) = &context.policy_changes {
            PolicyFeed::new(self.client.clone(), changes, &context.notes).run().await;
        }
    }
}

/// The state that the watchers share.
struct PolicyFeed<'a> {
    client: Client,
    changes: &'a mpsc::Sender<Change>,
    notes: &'a Notes,
    /// The kinds of policies that exist.
    policies: watch::Sender<BTreeSet<&'static str>>,
    /// The other kinds of objects whose list was sent.
    listed: watch::Sender<BTreeSet<&'static str>>,
    /// The last error of each watcher that fails.
    errors: watch::Sender<BTreeMap<&'static str, ApiError>>,
    outage_grace: Duration,
    discovery_interval: Duration,
    unused_pods_ttl: Duration,
}

impl<'a> PolicyFeed<'a> {
    fn new(client: Client, changes: &'a mpsc::Sender<Change>, notes: &'a Notes) -> Self {
        Self {
            client,
            changes,
            notes,
            policies: watch::Sender::default(),
            listed: watch::Sender::default(),
            errors: watch::Sender::default(),
            outage_grace: OUTAGE_GRACE,
            discovery_interval: DISCOVERY_INTERVAL,
            unused_pods_ttl: UNUSED_PODS_TTL,
        }
    }

    /// Runs all watchers. Never returns.
    async fn run(&self) {
        let policies = PolicySink {
            feed: self,
            kind: NETWORK_POLICIES,
            trim: |policy: NetworkPolicy| Policy::from_network_policy(&policy),
            to_change: Change::NetworkPolicies,
            problems: BTreeMap::new(),
        };
        tokio::join!(
            self.watch(policies),
            self.watch_cluster_policies(),
            self.watch_selected_objects(),
            self.report_errors()
        );
    }

    async fn watch<K, S>(&self, sink: S)
    where
        K: Resource<DynamicType = ()>
            + Clone
            + serde::de::DeserializeOwned
            + std::fmt::Debug
            + Send
            + 'static,
        S: ObjectSink<K>,
    {
        run_watcher(Api::all(self.client.clone()), None, sink).await;
    }

    /// Watches ClusterNetworkPolicies while the cluster has this kind of objects.
    async fn watch_cluster_policies(&self) {
        let sink = || PolicySink {
            feed: self,
            kind: CLUSTER_NETWORK_POLICIES,
            trim: |object: ClusterPolicyObject| object.into_policy(),
            to_change: Change::ClusterNetworkPolicies,
            problems: BTreeMap::new(),
        };
        let mut availability = self.wait_for_discovery(None).await;
        loop {
            match availability {
                Availability::Served => {}
                Availability::Absent => sink().apply(Update::All(BTreeMap::new())).await,
                Availability::Unreadable => {
                    // The last known policies still select pods.
                    self.policies.send_if_modified(|kinds| kinds.insert(CLUSTER_NETWORK_POLICIES));
                    self.wait_for_selected_objects().await;
                    self.send(Change::UnreadableClusterNetworkPolicies).await;
                }
            }
            availability = tokio::select! {
                () = self.watch(sink()), if availability == Availability::Served => return,
                answer = self.wait_for_discovery(Some(availability)) => answer,
            };
            self.set_error(CLUSTER_NETWORK_POLICIES, None);
        }
    }

    /// Returns whether the cluster has ClusterNetworkPolicies, as soon as this differs from `last`.
    async fn wait_for_discovery(&self, last: Option<Availability>) -> Availability {
        let mut backoff = ApiBackoff::default();
        loop {
            let discovered = cluster_policy::discover(&self.client).await;
            self.set_error(DISCOVERY_KEY, discovered.as_ref().err());
            match discovered {
                Ok((answer, warning)) => {
                    self.notes.set(UNSUPPORTED_POLICIES, warning);
                    if Some(answer) != last {
                        return answer;
                    }
                    backoff.reset();
                    sleep(self.discovery_interval + random_delay(self.discovery_interval)).await;
                }
                Err(error) => sleep(error.retry_delay(&mut backoff)).await,
            }
        }
    }

    /// Watches the objects that policies select while there are policies.
    async fn watch_selected_objects(&self) {
        let mut policies = self.policies.subscribe();
        let [namespaces_kind, nodes_kind, pods_kind] = SELECTED_KINDS;
        while policies.wait_for(|kinds| !kinds.is_empty()).await.is_ok() {
            let namespaces = SelectedSink {
                feed: self,
                kind: namespaces_kind,
                trim: |object: Namespace| (object.name_any(), object.metadata.labels.unwrap_or_default()),
                to_change: Change::Namespaces,
            };
            let nodes = SelectedSink {
                feed: self,
                kind: nodes_kind,
                trim: |object: Node| (object.name_any(), weave_policy::Node::from(&object)),
                to_change: Change::Nodes,
            };
            let pods = SelectedSink {
                feed: self,
                kind: pods_kind,
                trim: |object: Pod| {
                    let pod = weave_policy::Pod::from(&object);
                    (pod.object_name(), pod)
                },
                to_change: Change::Pods,
            };
            let watchers =
                async { tokio::join!(self.watch(namespaces), self.watch(nodes), self.watch(pods)) };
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

    async fn wait_for_selected_objects(&self) {
        let _ = self.listed.subscribe().wait_for(|listed| listed.len() == SELECTED_KINDS.len()).await;
    }

    fn set_error(&self, kind: &'static str, error: Option<&ApiError>) {
        self.errors.send_if_modified(|errors| match error {
            Some(error) => errors.insert(kind, error.clone()).as_ref() != Some(error),
            None => errors.remove(kind).is_some(),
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
            let now = Instant::now();
            failing_since = (!other.is_empty()).then(|| failing_since.unwrap_or(now));
            let due = failing_since.map(|since| since + self.outage_grace).filter(|due| now < *due);
            let warning = |error: &ApiError| format!("network policies are not up to date: {error}");
            self.notes.set(POLICY_ACCESS, forbidden.first().map(warning));
            self.notes.set(STALE_POLICIES, other.first().filter(|_| due.is_none()).map(warning));
            tokio::select! {
                _ = errors.changed() => {}
                () = sleep_until(due.unwrap_or(now)), if due.is_some() => {}
            }
        }
    }
}

/// Sends the policies of one kind.
struct PolicySink<'a, K> {
    feed: &'a PolicyFeed<'a>,
    kind: &'static str,
    trim: fn(K) -> (Policy, Vec<Problem>),
    to_change: fn(Update<ObjectName, Policy>) -> Change,
    /// All policies and their problems.
    problems: BTreeMap<ObjectName, Vec<Problem>>,
}

impl<K> PolicySink<'_, K> {
    /// Records a policy. Logs its problems if they are new.
    fn record(&mut self, name: ObjectName, problems: Vec<Problem>) {
        if self.problems.get(&name) != Some(&problems) {
            for Problem { object, field, reason } in &problems {
                tracing::warn!(object, field, reason, "a network policy has an unusable field");
            }
        }
        self.problems.insert(name, problems);
    }

    /// Shows the problems in the status, and starts the other watchers if there are policies now.
    fn publish(&self) {
        let mut problems = self.problems.values().flatten();
        let mut texts: Vec<_> = problems.by_ref().take(MAX_SHOWN_PROBLEMS).map(ToString::to_string).collect();
        match problems.count() {
            0 => {}
            more => texts.push(format!("{more} more, see the log")),
        }
        self.feed.notes.show(self.kind, (!texts.is_empty()).then(|| texts.join("; ")));
        self.feed.policies.send_if_modified(|kinds| {
            if self.problems.is_empty() { kinds.remove(self.kind) } else { kinds.insert(self.kind) }
        });
    }
}

impl<K> ObjectSink<K> for PolicySink<'_, K> {
    type Name = ObjectName;
    type Object = (Policy, Vec<Problem>);

    fn trim(&self, object: K) -> (ObjectName, Self::Object) {
        let (policy, problems) = (self.trim)(object);
        (policy.object_name(), (policy, problems))
    }

    async fn apply(&mut self, update: Update<ObjectName, Self::Object>) {
        let update = match update {
            Update::All(listed) => {
                self.problems.retain(|name, _| listed.contains_key(name));
                Update::All(
                    listed
                        .into_iter()
                        .map(|(name, (policy, problems))| {
                            self.record(name.clone(), problems);
                            (name, policy)
                        })
                        .collect(),
                )
            }
            Update::One(name, Some((policy, problems))) => {
                self.record(name.clone(), problems);
                Update::One(name, Some(policy))
            }
            Update::One(name, None) => {
                self.problems.remove(&name);
                Update::One(name, None)
            }
        };
        self.publish();
        if !self.problems.is_empty() {
            self.feed.wait_for_selected_objects().await;
        }
        self.feed.send((self.to_change)(update)).await;
    }

    fn set_error(&mut self, error: Option<&ApiError>) {
        self.feed.set_error(self.kind, error);
    }
}

/// Sends the objects of one kind that policies select.
struct SelectedSink<'a, K, N, T> {
    feed: &'a PolicyFeed<'a>,
    kind: &'static str,
    trim: fn(K) -> (N, T),
    to_change: fn(Update<N, T>) -> Change,
}

impl<K, N: Ord + Send, T: Send> ObjectSink<K> for SelectedSink<'_, K, N, T> {
    type Name = N;
    type Object = T;

    fn trim(&self, object: K) -> (N, T) {
        (self.trim)(object)
    }

    async fn apply(&mut self, update: Update<N, T>) {
        let is_list = matches!(update, Update::All(_));
        self.feed.send((self.to_change)(update)).await;
        if is_list {
            self.feed.listed.send_if_modified(|kinds| kinds.insert(self.kind));
        }
    }

    fn set_error(&mut self, error: Option<&ApiError>) {
        self.feed.set_error(self.kind, error);
    }
}

#[cfg(test)]
mod tests;
