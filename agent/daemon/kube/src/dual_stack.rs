//! Warns if the cluster has IPv6 for pods, and the operator has neither turned it on nor off in weave.

use weave_proto::Ipv6Prefix;
use weave_reporting::notes::ProblemKind;
use weave_settings::table::IPV6_PREFIX;

use super::Cluster;
use super::context::AgentContext;
use super::nodes::Nodes;

impl Cluster {
    /// Sets or ends the warning whenever the Nodes change. Returns when their cache has ended.
    pub(super) async fn watch_dual_stack(&self, context: &AgentContext) {
        if context.has_ipv6_setting {
            return;
        }
        let mut cache = self.nodes.clone();
        loop {
            let warning = cache.borrow_and_update().objects.as_ref().and_then(missing_ipv6_warning);
            context.notes.set(ProblemKind::DualStack, warning);
            if cache.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Returns the warning if a Node has a pod CIDR for IPv6.
fn missing_ipv6_warning(nodes: &Nodes) -> Option<String> {
    let pod_cidrs: Vec<_> = nodes.values().flat_map(|node| &node.pod_cidrs).collect();

    // Any Node's pod CIDR would do as weave's prefix, because it lies in kube-proxy's clusterCIDR. With the lowest one, all
    // agents give the same advice.
    let ipv6_cidrs = pod_cidrs.iter().filter(|cidr| cidr.first().is_ipv6());
    let lowest = ipv6_cidrs.min_by_key(|cidr| cidr.first())?.to_string();
    // The advice must be a value that the setting accepts. A pod CIDR can be too small, or have another scope.
    let prefix = if lowest.parse::<Ipv6Prefix>().is_ok() { &lowest } else { "auto" };
    let advice = IPV6_PREFIX.advice_for_this_node(prefix);

    let has_ipv4 = pod_cidrs.iter().any(|cidr| cidr.first().is_ipv4());
    let further_advice =
        if has_ipv4 { "the value off ends this warning, too" } else { "also set WEAVE_IPV6_ONLY=true" };
    Some(format!(
        "the cluster has a pod CIDR for IPv6, but pods get no IPv6 address: {advice}; {further_advice}"
    ))
}
