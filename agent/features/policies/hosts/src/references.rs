//! Warns of policies whose nodes, addresses or containers have gone or changed hands.
//!
//! A policy does not say whom its author meant. So each node remembers what it referred to at first, until
//! the policy is edited.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, Notify};
use weave_policy::{
    ClusterState, Direction, Endpoint, HOST_NAME_LABEL, Node, ObjectName, PEER_LABEL, Peer, Pod, Policy,
};
use weave_policy_engine::PolicyHandle;
use weave_proto::identity::DEFAULT_NAMESPACE;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::{DataFile, json};

use super::summary::first_of;

const MIN_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a check is so many times as long as the check. That bounds the load in a large mesh.
const PAUSE_FACTOR: u32 = 20;
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// Above so many workloads of one policy, those that do not run are forgotten. Many containers have random
/// names.
const MAX_WORKLOADS: usize = 256;

/// Records what the policies refer to, and keeps the warning up to date.
pub(super) struct ReferenceMonitor {
    engine: PolicyHandle,
    own_node: String,
    file: DataFile,
    notes: Notes,
    /// Locked during a whole check, so that an older state never replaces a newer one in the file.
    state: Mutex<MonitorState>,
    requested: Notify,
}

struct MonitorState {
    references: References,
    /// What the file has.
    saved: References,
}

impl ReferenceMonitor {
    pub(super) fn new(engine: PolicyHandle, own_node: String, file: DataFile, notes: Notes) -> Self {
        // `load` reports an unreadable file. The present holders then count as the first ones.
        let references: References = file.load(json).unwrap_or_default();
        let state = Mutex::new(MonitorState { saved: references.clone(), references });
        Self { engine, own_node, file, notes, state, requested: Notify::new() }
    }

    /// Makes [`Self::run`] check the references after its pause.
    pub(super) fn request_check(&self) {
        self.requested.notify_one();
    }

    /// Performs the requested checks. Never returns.
    pub(super) async fn run(&self) {
        loop {
            self.requested.notified().await;
            let took = self.check().await;
            tokio::time::sleep((took * PAUSE_FACTOR).clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
        }
    }

    /// Checks the engine's objects at once, and saves new references. Returns the time of the computation.
    pub(super) async fn check(&self) -> Duration {
        let MonitorState { references, saved } = &mut *self.state.lock().await;
        let cluster = self.engine.read(|compiler| compiler.cluster().clone()).await;
        let began = Instant::now();
        // While the engine stops, it does not answer or has no nodes. The references must outlast that.
        if let Some(cluster) = &cluster
            && !cluster.nodes.is_empty()
        {
            let problems = references.check(cluster, &self.own_node);
            let warning = first_of(&problems)
                .map(|text| format!("{text}: see docs/tasks/container-policies.md#outdated-policies"));
            self.notes.set(ProblemKind::PolicyReferences, warning);
        }
        let took = began.elapsed();

        if saved != references {
            match self.file.write_json_async(references).await {
                Ok(_) => saved.clone_from(references),
                // The file reports a failed write in the status. The next check retries it.
                Err(_) => self.request_check(),
            }
        }
        took
    }
}

/// What each policy has referred to. This is the format of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct References(BTreeMap<ObjectName, PolicyReferences>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PolicyReferences {
    /// The version of the policy to which the other fields belong. `None` until its first check.
    policy: Option<Policy>,
    /// Who first had each address that the policy names.
    holders: BTreeMap<IpAddr, Holder>,
    /// The workloads that the policy has selected, each with the namespaces of its *namesakes*. These are
    /// unselected workloads of the same name that ran at the same time, and so belong to other applications.
    workloads: BTreeMap<String, BTreeSet<String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Holder {
    Node { peer: String, host_name: String },
    Workload(String),
}

impl Holder {
    /// Returns who has an address now.
    fn at(end: Endpoint<'_>) -> Option<Self> {
        match end.node {
            Some(node) => Some(Self::from(node)),
            None => end.pod.map(|pod| Self::Workload(pod.to_string())),
        }
    }

    fn name(&self) -> String {
        match self {
            Self::Node { host_name, .. } => host_name.clone(),
            Self::Workload(name) => weave_policy::WorkloadRef::from(name.as_str()).display_name().to_owned(),
        }
    }

    /// Returns whether this holder has lost its address for good. `present` is what has that address now.
    fn has_lost_address(&self, present: Endpoint<'_>, cluster: &ClusterState) -> bool {
        match self {
            Self::Node { peer, .. } => {
                let is_taken = present.pod.is_some() || present.node.is_some_and(|node| node.name != *peer);
                is_taken || !cluster.nodes.contains_key(peer)
            }
            // A container that is stopped can return to its address.
            Self::Workload(name) => {
                present.node.is_some() || present.pod.is_some_and(|pod| pod.to_string() != *name)
            }
        }
    }
}

impl References {
    /// Notes what the policies refer to now, and returns the problems.
    fn check(&mut self, cluster: &ClusterState, own_node: &str) -> Vec<String> {
        self.0.retain(|name, _| cluster.policies.contains_key(name));
        let mut problems = Vec::new();
        for (name, policy) in &cluster.policies {
            let references = self.0.entry(name.clone()).or_default();
            if references.policy.as_ref() != Some(policy) {
                *references =
                    PolicyReferences { policy: Some(policy.clone()), ..PolicyReferences::default() };
            }
            problems.extend(missing_nodes(cluster, policy));
            problems.extend(references.check_addresses(cluster, policy));
            problems.extend(references.check_workloads(cluster, policy, own_node));
        }
        problems
    }
}

fn missing_nodes(cluster: &ClusterState, policy: &Policy) -> Vec<String> {
    let mut problems = Vec::new();
    for (key, value) in policy.node_labels() {
        if key != HOST_NAME_LABEL && key != PEER_LABEL {
            problems.push(format!(
                "{policy} selects nodes by {key}, but they have only {HOST_NAME_LABEL} and {PEER_LABEL}"
            ));
        } else if !cluster.nodes.values().any(|node| node.labels.get(key) == Some(value)) {
            problems.push(format!(
                "{policy} names the node {value}, which is misspelled, is gone, or has joined after the policies were applied"
            ));
        }
    }
    problems
}

impl PolicyReferences {
    /// Notes the first holder of each address that the policy names, and finds those that have lost it.
    fn check_addresses(&mut self, cluster: &ClusterState, policy: &Policy) -> Vec<String> {
        let mut problems = Vec::new();
        for address in single_addresses(policy) {
            let present = cluster.endpoint(address);
            if let Some(holder) = Holder::at(present) {
                self.holders.entry(address).or_insert(holder);
            }
            if let Some(first) = self.holders.get(&address)
                && first.has_lost_address(present, cluster)
            {
                problems
                    .push(format!("{policy} names {address}, which no longer belongs to {}", first.name()));
            }
        }
        problems
    }

    /// Adds the workloads that the policy selects now. Above [`MAX_WORKLOADS`], forgets all others.
    fn note_workloads(&mut self, running: &BTreeSet<&str>) {
        if self.workloads.len() > MAX_WORKLOADS {
            self.workloads.retain(|name, _| running.contains(name.as_str()));
        }
        for &name in running {
            self.workloads.entry(name.to_owned()).or_default();
        }
    }

    /// Finds the own containers that have left the policy, for example because their project was renamed.
    fn check_workloads(&mut self, cluster: &ClusterState, policy: &Policy, own_node: &str) -> Vec<String> {
        let (selected, others): (Vec<_>, Vec<_>) =
            cluster.pods.values().partition(|pod| cluster.selects(&policy.subject, pod));
        let running = BTreeSet::from_iter(selected.iter().map(|pod| pod.workload.as_str()));
        self.note_workloads(&running);

        let mut problems = Vec::new();
        for pod in others {
            let Some(namesakes) = self.workloads.get_mut(pod.workload.as_str()) else { continue };
            // While the application runs, a namesake in another project is no part of it. A container without
            // labels is in `default`.
            let is_of_other_project = !running.is_empty()
                && ![policy.namespace.as_str(), DEFAULT_NAMESPACE].contains(&pod.namespace.as_str());
            if is_of_other_project || running.contains(pod.workload.as_str()) {
                namesakes.insert(pod.namespace.to_string());
            } else if pod.node == own_node
                && !namesakes.contains(pod.namespace.as_str())
                && is_open_without(cluster, policy, pod)
            {
                let (lost, open) = (pod.workload.display_name(), pod.workload_name());
                problems.push(format!("{policy} has lost {lost}, and {open} runs without a policy"));
            }
        }
        problems
    }
}

/// Returns the addresses that a policy names one by one.
fn single_addresses(policy: &Policy) -> BTreeSet<IpAddr> {
    let mut addresses = BTreeSet::new();
    for peer in policy.peers() {
        if let Peer::Block(block) = peer {
            addresses.extend(block.single_addresses());
        }
    }
    addresses
}

/// Returns whether the pod has no policy in a direction that this policy would restrict.
fn is_open_without(cluster: &ClusterState, policy: &Policy, pod: &Pod) -> bool {
    let mut directions = [Direction::Ingress, Direction::Egress].into_iter();
    directions
        .any(|direction| policy.rules(direction).is_some() && cluster.policies_of(pod, direction).is_empty())
}

impl From<&Node> for Holder {
    fn from(node: &Node) -> Self {
        Self::Node { peer: node.name.clone(), host_name: node.host_name().to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_lab::releases::{archives_with, assert_contains, unpack};
    use weave_state_files::data_dir::{ENFORCED_POLICIES, POLICY_REFERENCES};

    use super::*;

    /// Returns the problems after each step. A step lists the running containers as
    /// `NAMESPACE/NAME@LAST-BYTE`.
    fn problems_after(steps: &[&str]) -> Vec<String> {
        let rule = json!({"from": [{"ipBlock": {"cidr": "10.32.0.9/32"}}]});
        let object = json!({"metadata": {"name": "p", "namespace": "shop"}, "spec": {"ingress": [rule]}});
        let (policy, _) = Policy::from_network_policy(&serde_json::from_value(object).unwrap());
        let mut references = References::default();
        let mut problems = Vec::new();
        for step in steps {
            let mut cluster = ClusterState::default();
            cluster.policies.insert(policy.object_name(), policy.clone());
            for word in step.split_whitespace() {
                let (name, byte) = word.split_once('@').unwrap();
                let ObjectName { namespace, name } = name.to_owned().into();
                let mut pod = Pod {
                    namespace,
                    workload: name.as_str().into(),
                    name,
                    node: "own".into(),
                    ..Pod::default()
                };
                pod.addresses.push([10, 32, 0, byte.parse().unwrap()].into());
                cluster.pods.insert(pod.object_name(), pod.into());
            }
            problems = references.check(&cluster, "own");
            references = serde_json::from_value(json!(references)).unwrap();
        }
        problems
    }

    #[test]
    fn released_references_are_read_whole_and_still_apply() {
        for archive in archives_with(POLICY_REFERENCES.name) {
            let dir = tempfile::tempdir().unwrap();
            unpack(&archive, dir.path());
            let file = POLICY_REFERENCES.at(dir.path());
            let stored = std::fs::read_to_string(file.path()).unwrap().parse().unwrap();

            let references: References = file.load(json).unwrap();

            assert_contains(&json!(references), &stored);
            // A policy that differs from its saved copy counts as edited, and loses its references.
            let cluster: ClusterState = ENFORCED_POLICIES.at(dir.path()).load(json).unwrap();
            for (name, policy) in &cluster.policies {
                assert_eq!(references.0[name].policy.as_ref(), Some(policy));
            }
        }
    }

    #[test]
    fn stopped_application_is_no_problem() {
        assert!(problems_after(&["shop/db@1 blog/db@2 blog/web@9", "blog/db@2"]).is_empty());
        assert!(problems_after(&["shop/db@1 blog/web@9", "", "shop/db@3 blog/web@9"]).is_empty());
    }

    #[test]
    fn renamed_project_is_reported_until_it_ends() {
        let expected = "NetworkPolicy shop/p has lost db, and store/db runs without a policy";
        assert_eq!(problems_after(&["shop/db@1", "", "store/db@2", "store/db@2"]), [expected]);
        assert!(problems_after(&["shop/db@1", "store/db@2", "shop/db@1"]).is_empty());
    }

    #[test]
    fn address_of_another_container_is_reported() {
        let expected = "NetworkPolicy shop/p names 10.32.0.9, which no longer belongs to blog/web";
        assert_eq!(problems_after(&["blog/web@9", "", "blog/job@9"]), [expected]);
    }
}
