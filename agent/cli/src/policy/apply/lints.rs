//! Warns of rules in new policies that may miss the nodes that the operator means.

use std::collections::BTreeSet;

use weave_policy::{ClusterState, HOST_NAME_LABEL, NODES_NAMESPACE, Peer, Policy};

const MANUAL: &str = "docs/tasks/container-policies.md#admit-a-node";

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
         `weave nodes`. If that node joins later, apply the policies again"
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
