//! Tells a kubelet's probes from the other connections of a node. Probes need no rule in a policy.
//!
//! The log shows only that a node has connected to a pod. The connections count as probes if they go to the
//! port of a declared probe, and are about as many as its period explains.

use weave_flow_log::{Flow, Protocol};

use crate::cluster::{Cluster, is_from_own_node};

/// By which factor probes may exceed the connections that their periods give. Rollouts, redirects and former
/// replicas add some.
const PROBE_TOLERANCE: u64 = 3;
/// How many further connections count as probes. Hooks have no period, and the kubelet probes a starting pod
/// more often.
const MAX_EXTRA_PROBES: u64 = 200;
const SECONDS_PER_HOUR: u64 = 3600;

/// Why a node connects to a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeRole {
    /// It makes the declared probes of its own pod. They need no rule, wherever the pod runs.
    Prober,
    /// It connects to its own pod for any purpose, and a rule for that is needless or impossible.
    Exempt,
    /// It has connected only to its own pods, whose probes are not known, or do not explain so many
    /// connections.
    PossibleProber,
    /// It forwards a NodePort, calls a webhook, or runs another client.
    Client,
}

/// Returns the role of a flow's source. `None` unless that is a node.
pub(crate) fn node_role(flow: &Flow, cluster: &Cluster) -> Option<NodeRole> {
    if is_from_own_node(flow) {
        Some(role_of_own_node(flow, cluster))
    } else if cluster.is_node(&flow.key.source) {
        Some(NodeRole::Client)
    } else {
        None
    }
}

/// Returns the role of a node that connects to one of its own pods.
fn role_of_own_node(flow: &Flow, cluster: &Cluster) -> NodeRole {
    // Policies always admit a pod's own node. Without Kubernetes, no scheduler moves the pod to another.
    if !cluster.is_kubernetes() {
        return NodeRole::Exempt;
    }
    // The log has port 0 for a protocol such as ICMP, which no rule can name.
    if flow.key.port == 0 {
        return NodeRole::Exempt;
    }

    let Some(workload) = flow.key.destination.workload() else { return NodeRole::PossibleProber };
    let Some(probed_ports) = cluster.probes.get(&workload.into()) else { return NodeRole::PossibleProber };
    // The kubelet probes only by TCP.
    if flow.key.protocol != Protocol::Tcp {
        return NodeRole::Client;
    }
    match probed_ports.get(&flow.key.port) {
        Some(&per_hour) if flow.connections <= max_probes(flow, per_hour) => NodeRole::Prober,
        Some(_) => NodeRole::PossibleProber,
        None => NodeRole::Client,
    }
}

/// Returns the most connections that probes at this rate explain in the period of the flow.
const fn max_probes(flow: &Flow, per_hour: u64) -> u64 {
    let seconds = flow.last.saturating_sub(flow.first);
    let expected = per_hour.saturating_mul(seconds) / SECONDS_PER_HOUR;
    expected.saturating_mul(PROBE_TOLERANCE).saturating_add(MAX_EXTRA_PROBES)
}
