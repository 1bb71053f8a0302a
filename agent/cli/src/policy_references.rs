//! Finds the network policies that refer to a node or a container.
//!
//! `weave policy apply`, `weave revoke` and `weave attach` use this to warn the operator if their change makes a
//! policy miss its subject.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_policy::{
    ClusterState, Direction, HOST_NAME_LABEL, NODES_NAMESPACE, OlderAgentEffect, Peer, Policy,
};
use weave_proto::PeerName;
use weave_proto::local::control::PodSelection;
use weave_proto::text::abridged;

use crate::client::{AgentClient, ClientError};
use crate::error::{CommandError, CommandResult};

/// The most nodes that a message names.
const MAX_NAMED: usize = 20;
const MANUAL: &str = "docs/tasks/container-policies.md#admit-a-node";

/// Names the rules that select no node, and those that depend on a node's address.
pub(crate) fn notes_for_new_policies(cluster: &ClusterState) -> BTreeSet<String> {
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

/// Returns a note if agents before 0.5.0 would admit less, because they know no labels of nodes. Fails if
/// they would admit more. `older_agents` names their nodes, and `unchecked` the nodes of unknown version.
pub(crate) fn check_older_agents(
    manifests: &ClusterState,
    older_agents: &[String],
    unchecked: &[String],
) -> CommandResult<Option<String>> {
    if older_agents.is_empty() && unchecked.is_empty() {
        return Ok(None);
    }
    let agents = abridged(older_agents, MAX_NAMED);
    let mut note = None;
    for policy in manifests.policies.values() {
        match policy.older_agent_effect() {
            Some(OlderAgentEffect::AdmitsMore) => {
                let all = abridged(older_agents.iter().chain(unchecked), MAX_NAMED);
                return Err(CommandError::failed(format!(
                    "{policy} excludes nodes by their labels, which agents before 0.5.0 ignore: first upgrade or start the agents of {all}"
                )));
            }
            Some(OlderAgentEffect::AdmitsLess) if !older_agents.is_empty() => {
                note = Some(format!(
                    "the agents of {agents} admit no node by its labels until you upgrade them"
                ));
            }
            Some(OlderAgentEffect::AdmitsLess) | None => {}
        }
    }
    Ok(note)
}

/// Names the policies that single out these nodes. If the agent does not send its policies, a note says so.
pub(crate) fn notes_for_leaving_nodes(agent: &AgentClient, peers: &BTreeSet<PeerName>) -> Vec<String> {
    let objects = match agent.enforced_policies(PodSelection::ALL_WORKLOADS) {
        Ok(Some(objects)) => objects,
        Ok(None) => return Vec::new(),
        Err(error) => return vec![format!("cannot check whether policies name these nodes: {error}")],
    };
    let mut notes = Vec::new();
    for node in peers.iter().filter_map(|peer| objects.cluster.nodes.get(&peer.to_string())) {
        for policy in objects.cluster.policies.values().filter(|policy| policy.names_node(node)) {
            notes.push(format!(
                "{policy} names {}: remove that rule, because a later node can get the same address or name",
                node.host_name()
            ));
        }
    }
    notes
}

/// Returns the policies that apply to the containers with these addresses.
pub(crate) fn policies_at(
    agent: &AgentClient,
    addresses: &[IpAddr],
) -> Result<BTreeSet<String>, ClientError> {
    let mut names = BTreeSet::new();
    if addresses.is_empty() {
        return Ok(names);
    }
    let Some(objects) = agent.enforced_policies(PodSelection::Local)? else { return Ok(names) };
    for pod in addresses.iter().filter_map(|&address| objects.cluster.endpoint(address).pod) {
        for direction in [Direction::Ingress, Direction::Egress] {
            names.extend(objects.cluster.policies_of(pod, direction).iter().map(ToString::to_string));
        }
    }
    Ok(names)
}
