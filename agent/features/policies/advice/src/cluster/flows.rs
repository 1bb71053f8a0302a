//! Tells how a flow of the log appears to policies, and whether they decide on it at all.

use weave_flow_log::{End, Flow};
use weave_policy::DomainName;

/// Returns the names of an outside host. Other agents have sent them, so they are checked again.
pub(crate) fn domains_of(end: &End) -> Vec<DomainName> {
    end.domains().filter_map(|domain| domain.parse().ok()).collect()
}

/// Returns whether policies decide on a flow.
pub(crate) fn is_subject_to_policies(flow: &Flow) -> bool {
    !is_from_own_node(flow) && !is_behind_gateway(flow)
}

/// Returns whether the source has routed through a node. Policies decide on that node's own flow instead.
pub(crate) fn is_behind_gateway(flow: &Flow) -> bool {
    matches!(*flow.key.source, End::Outside { gateway: Some(_), .. } | End::Hosts { gateway: Some(_), .. })
}

/// Returns whether a flow goes only from a node to its own pods, as the kubelet's probes do. No policy denies
/// those.
pub(crate) fn is_from_own_node(flow: &Flow) -> bool {
    // The node of the destination counts a connection.
    let End::Node { name, .. } = &*flow.key.source else { return false };
    flow.nodes.len() == 1 && flow.nodes.contains(name)
}
