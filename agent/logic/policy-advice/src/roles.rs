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
    /// It checks its own pod. That needs no rule, wherever the pod runs.
    Prober,
    /// It has connected only to its own pods, whose probes are not known, or do not explain so many
    /// connections.
    PossibleProber,
    /// It forwards a NodePort, calls a webhook, or runs another client.
    Client,
}

/// Returns the role of a flow's source. `None` unless that is a node.
pub(crate) fn node_role(flow: &Flow, cluster: &Cluster) -> Option<NodeRole> {
    if !is_from_own_node(flow) {
        return if cluster.is_node(&flow.key.source) { Some(NodeRole::Client) } else { None };
    }
    // Containers declare no probes, and no scheduler separates them from the programs of their host.
    // Nor can a rule allow a flow without ports.
    if !cluster.is_kubernetes() || flow.key.port == 0 {
        return Some(NodeRole::Prober);
    }

    let Some(workload) = flow.key.destination.workload() else { return Some(NodeRole::PossibleProber) };
    let Some(ports) = cluster.probes.get(&workload.into()) else { return Some(NodeRole::PossibleProber) };
    if flow.key.protocol != Protocol::Tcp {
        return Some(NodeRole::Client);
    }
    let Some(per_hour) = ports.get(&flow.key.port) else {
        return Some(NodeRole::Client);
    };

    let expected = per_hour.saturating_mul(flow.last.saturating_sub(flow.first)) / SECONDS_PER_HOUR;
    let is_explained = flow.connections <= expected * PROBE_TOLERANCE + MAX_EXTRA_PROBES;
    Some(if is_explained { NodeRole::Prober } else { NodeRole::PossibleProber })
}
