//! Stops a rollout with `maxSurge` where one with `maxUnavailable` would stop.
//!
//! A *successor* is a new agent that starts next to the running one, its *predecessor*.
//!
//! The DaemonSet controller counts a node towards `maxSurge` only while it has its old pod (`rollingUpdate`
//! in Kubernetes' pkg/controller/daemon). So it continues after new agents have failed. A successor therefore
//! counts those nodes itself, before it stops the running agent.

use std::collections::BTreeMap;

use kube::ResourceExt as _;
use kube::api::ListParams;
use weave_policy::v1::Pod;
use weave_proto::Names;

use crate::Cluster;
use crate::api::{self, ApiError, ApiErrorKind};

/// The label that all pods of one version of a DaemonSet share.
const REVISION_LABEL: &str = "controller-revision-hash";

/// Why a successor must not replace the running agent.
#[derive(Debug, thiserror::Error)]
pub enum RolloutError {
    #[error(
        "the rollout has left no ready agent on {}: look at the pod there, and correct the DaemonSet or roll it back",
        nodes.join(", ")
    )]
    Failed { nodes: Vec<String> },
    #[error(transparent)]
    Api(Box<dyn std::error::Error + Send + Sync>),
}

impl Cluster {
    /// Checks that the rollout may take this node. An agent without a DaemonSet, or without the right to read
    /// it, passes.
    pub async fn check_rollout(&self, names: &Names) -> Result<(), RolloutError> {
        match self.fetch_blocking_nodes(names).await {
            Ok(nodes) if nodes.is_empty() => Ok(()),
            Ok(nodes) => Err(RolloutError::Failed { nodes }),
            Err(error) if matches!(error.kind, ApiErrorKind::NotFound | ApiErrorKind::Forbidden) => Ok(()),
            Err(error) => Err(RolloutError::Api(error.into())),
        }
    }

    async fn fetch_blocking_nodes(&self, names: &Names) -> Result<Vec<String>, ApiError> {
        let daemon_set = self.fetch_daemon_set(names).await?;
        // The list of all agents is large, and a healthy rollout does not need it.
        if !daemon_set.has_unavailable_pods() {
            return Ok(Vec::new());
        }
        let selection = ListParams::default().labels(&format!("name={}", names.plugin));
        let pods = api::request("list the agents' pods", self.objects::<Pod>().list(&selection)).await?;
        Ok(blocking_nodes(pods.items, &self.node, daemon_set.surge_limit()))
    }
}

/// Returns the nodes on which the revision of the own pod has failed, if they leave no room for the own node
/// within `limit`.
fn blocking_nodes(mut pods: Vec<Pod>, own_node: &str, limit: usize) -> Vec<String> {
    pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
    pods.sort_by_cached_key(|pod| (pod.creation_timestamp(), pod.name_any()));
    // The own pod is the newest on its node. The other one there is its predecessor.
    let Some(own_index) = pods.iter().rposition(|pod| node_of(pod) == Some(own_node)) else {
        return Vec::new();
    };
    let revision = pods[own_index].labels().get(REVISION_LABEL);
    let mut pod_counts = BTreeMap::<Option<&str>, usize>::new();
    for pod in &pods {
        *pod_counts.entry(node_of(pod)).or_default() += 1;
    }

    let mut failed = Vec::new();
    // Successors that were created before the own pod replace their agents first. They may fail too, so they
    // count towards the limit. But they block nothing while no node has failed.
    let mut older_successors = 0;
    for (index, pod) in pods.iter().enumerate() {
        let node = node_of(pod);
        if node == Some(own_node) || pod.labels().get(REVISION_LABEL) != revision {
            continue;
        }
        let has_predecessor = pod_counts.get(&node).is_some_and(|&count| count > 1);
        if has_predecessor && index < own_index {
            older_successors += 1;
        } else if !has_predecessor && has_failed(pod) {
            // A pod that has started has a node.
            failed.extend(node.map(str::to_owned));
        }
    }
    let has_room = failed.len() + older_successors < limit;
    if has_room { Vec::new() } else { failed }
}

/// Returns `None` until the pod is scheduled.
fn node_of(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

/// Returns whether the agent has started, and is not ready. A node that is off reports neither, so it stops
/// no rollout.
fn has_failed(pod: &Pod) -> bool {
    let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    containers.any(|container| container.container_id.is_some() && !container.ready)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Parses words such as `a:new:ready`, oldest pod first.
    fn pods(words: &str) -> Vec<Pod> {
        let mut pods = Vec::new();
        for (index, word) in words.split(' ').enumerate() {
            let [node, revision, state] = Vec::from_iter(word.split(':'))[..] else { panic!("{word}") };
            let container =
                json!({"ready": state == "ready", "containerID": (state != "pending").then_some("1")});
            let pod = json!({
                "metadata": {
                    "name": index.to_string(),
                    "labels": {REVISION_LABEL: revision},
                    "deletionTimestamp": (state == "deleted").then_some("2027-01-01T00:00:00Z"),
                },
                "spec": {"nodeName": node},
                "status": {"containerStatuses": [container]},
            });
            pods.push(serde_json::from_value(pod).unwrap());
        }
        pods
    }

    #[test]
    fn failed_nodes_and_older_successors_count_towards_the_limit() {
        for (others, limit, expected) in [
            ("a:new:ready", 1, ""),
            ("a:new:unready", 1, "a"),
            ("a:old:deleted a:new:unready", 1, "a"),
            ("a:old:unready", 1, ""),
            ("a:new:pending", 1, ""),
            ("a:old:ready a:new:unready", 1, ""),
            ("a:new:unready", 2, ""),
            ("a:new:unready b:old:ready b:new:pending", 2, "a"),
        ] {
            let pods = pods(&format!("own:old:ready {others} own:new:unready"));
            assert_eq!(blocking_nodes(pods, "own", limit).join(" "), expected, "{others}");
        }
        let pods = pods("a:new:unready own:old:ready b:old:ready own:new:unready b:new:unready");
        assert!(blocking_nodes(pods, "own", 2).is_empty());
    }
}
