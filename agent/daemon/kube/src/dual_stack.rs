//! Warns if the cluster has IPv6 for pods, and the operator has neither turned it on nor off in weave.

use weave_proto::Ipv6Prefix;
use weave_reporting::notes::ProblemKind;
use weave_settings::table::IPV6_PREFIX;

use super::Cluster;
use super::context::AgentContext;
use super::nodes::Nodes;

impl Cluster {
    /// Keeps the warning correct.
    pub(super) async fn check_dual_stack(&self, context: &AgentContext) {
        if context.has_ipv6_setting {
            return;
        }
        let mut cache = self.nodes.clone();
        loop {
            let warning = cache.borrow_and_update().objects.as_ref().and_then(warning);
            context.notes.set(ProblemKind::DualStack, warning);
            if cache.changed().await.is_err() {
                return;
            }
        }
    }
}

fn warning(nodes: &Nodes) -> Option<String> {
    // Any Node's part lies in kube-proxy's clusterCIDR. All agents advise the lowest one.
    let parts = nodes.values().flat_map(|node| &node.pod_cidrs);
    let part = parts.filter(|cidr| cidr.first().is_ipv6()).min_by_key(|cidr| cidr.first())?.to_string();
    let prefix = if part.parse::<Ipv6Prefix>().is_ok() { &part } else { "auto" };
    let has_ipv4 = nodes.values().flat_map(|node| &node.pod_cidrs).any(|cidr| cidr.first().is_ipv4());
    let addition =
        if has_ipv4 { "the value off ends this warning, too" } else { "also set WEAVE_IPV6_ONLY=true" };
    Some(format!(
        "the cluster has a pod CIDR for IPv6, but pods get no IPv6 address: {}; {addition}",
        IPV6_PREFIX.advice_for_this_node(prefix)
    ))
}
