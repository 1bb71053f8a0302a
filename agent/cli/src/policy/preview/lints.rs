//! Warns of new policies that may miss the containers or the nodes that the operator means.

use std::collections::BTreeSet;

use weave_policy::{ClusterState, HOST_NAME_LABEL, NODES_NAMESPACE, Peer, Policy};
use weave_policy_advice::{UnmatchedPolicy, unmatched_policies};
use weave_proto::text::{abridged_with, one_line};

use crate::members::{PolicyWithoutContainers, UnselectedContainer};

const MANUAL: &str = "docs/tasks/container-policies.md#admit-a-node";
/// The most containers whose labels a warning shows.
const MAX_SHOWN: usize = 10;

/// Returns the added and changed policies that select none of the containers in their namespace.
pub(super) fn policies_without_containers(
    before: &ClusterState,
    after: &ClusterState,
) -> Vec<PolicyWithoutContainers> {
    let mut found = Vec::new();
    for UnmatchedPolicy { policy, pods } in unmatched_policies(before, after) {
        let containers = pods.into_iter().map(|pod| UnselectedContainer {
            labels: pod.labels.clone(),
            name: pod.name.to_string(),
            namespace: pod.namespace.to_string(),
        });
        found.push(PolicyWithoutContainers { containers: containers.collect(), policy: policy.to_string() });
    }
    found
}

/// Returns the warning about such a policy, with a line for each container. Its labels are written as in YAML.
pub(super) fn selector_warning(unmatched: &PolicyWithoutContainers) -> String {
    let lines = unmatched.containers.iter().map(|UnselectedContainer { labels, name, namespace }| {
        let labels = Vec::from_iter(labels.iter().map(|(key, value)| format!("{key}: {value}")));
        one_line(&format!("{namespace}/{name}  {{{}}}", labels.join(", ")))
    });
    format!(
        "WARNING: {} selects no container, so it protects nothing. Compare its podSelector with the labels of \
         the running containers:\n  {}",
        unmatched.policy,
        abridged_with("\n  ", lines, MAX_SHOWN)
    )
}

/// Names the rules that select no node, and those that depend on a node's address.
pub(super) fn notes_for_new_policies(cluster: &ClusterState) -> BTreeSet<String> {
    let mut notes = BTreeSet::new();
    for policy in cluster.policies.values() {
        for peer in policy.peers() {
            notes.extend(unmatched_node_note(cluster, policy, peer));
            notes.extend(misplaced_label_note(policy, peer));
            notes.extend(node_address_notes(cluster, policy, peer));
        }
    }
    notes
}

/// Returns a note if a rule selects nodes, but matches none.
fn unmatched_node_note(cluster: &ClusterState, policy: &Policy, peer: &Peer) -> Option<String> {
    let Peer::Nodes(selector) = peer else { return None };
    if cluster.nodes.values().any(|node| node.is_selected_by(selector)) {
        return None;
    }
    Some(format!(
        "a rule of {policy} selects no node. The label {HOST_NAME_LABEL} needs a name exactly as in \
         `weave nodes`. If that node joins later, run `weave policy apply` again"
    ))
}

/// Returns a note if a rule selects containers by a label that only nodes have.
fn misplaced_label_note(policy: &Policy, peer: &Peer) -> Option<String> {
    let Peer::Pods(selector) = peer else { return None };
    if selector.pods.0.iter().all(|requirement| requirement.key != HOST_NAME_LABEL) {
        return None;
    }
    Some(format!(
        "a rule of {policy} looks for {HOST_NAME_LABEL} on containers. For nodes, select the namespace \
         {NODES_NAMESPACE}: {MANUAL}"
    ))
}

/// Returns a note for each node that a rule selects by its address.
fn node_address_notes(cluster: &ClusterState, policy: &Policy, peer: &Peer) -> Vec<String> {
    let Peer::Block(block) = peer else { return Vec::new() };
    let mut notes = Vec::new();
    for node in block.single_addresses().filter_map(|address| cluster.endpoint(address).node) {
        let name = node.host_name();
        notes.push(format!(
            "{policy} has the address of {name}, which can pass to another node. Select it by name: {MANUAL}"
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_starts_no_line() {
        let labels = [("note".to_owned(), "a\nNo problems".to_owned())].into_iter().collect();
        let containers = vec![UnselectedContainer { labels, name: "db".into(), namespace: "shop".into() }];
        let warning = selector_warning(&PolicyWithoutContainers { containers, policy: "closed".into() });
        assert_eq!(warning.lines().count(), 2, "{warning}");
    }
}
