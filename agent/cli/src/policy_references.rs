//! Asks the agent which of its network policies refer to a node or a container.
//!
//! `weave revoke` and `weave attach` use this to warn the operator if their change makes a policy miss its
//! subject. An agent that enforces no policies has no such references.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_policy::Direction;
use weave_proto::PeerName;
use weave_proto::local::control::PodSelection;

use crate::client::{AgentClient, ClientError};

/// A policy that singles out a node.
pub(crate) struct NodeReference {
    pub(crate) policy: String,
    pub(crate) host_name: String,
}

/// Returns the policies that single out the nodes of these peers.
pub(crate) fn references_to_nodes(
    agent: &AgentClient,
    peers: &BTreeSet<PeerName>,
) -> Result<Vec<NodeReference>, ClientError> {
    let Some(objects) = agent.enforced_policies(PodSelection::ALL_WORKLOADS)? else { return Ok(Vec::new()) };
    let mut references = Vec::new();
    for node in peers.iter().filter_map(|peer| objects.cluster.nodes.get(&peer.to_string())) {
        for policy in objects.cluster.policies.values().filter(|policy| policy.names_node(node)) {
            references
                .push(NodeReference { policy: policy.to_string(), host_name: node.host_name().to_owned() });
        }
    }
    Ok(references)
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
