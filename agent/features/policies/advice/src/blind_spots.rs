//! Finds what a [`replay()`] of the flow log cannot show, even if the log is complete.
//!
//! Each check returns a note for the operator, or `None` if it finds nothing. `manifests` are the objects
//! that the operator wants to apply, and `after` is the cluster with them.

use std::collections::BTreeSet;

use weave_flow_log::Flow;
use weave_policy::{ClusterState, Pod, Policy};
use weave_proto::text::abridged;

use crate::cluster::{Cluster, applies_in, has_rules, is_cluster_wide};
use crate::replay::replay;
use crate::risks::examples;

/// The most namespaces or policies that a sentence names.
const MAX_NAMES: usize = 5;

/// Names the namespaces that get a policy, but have no flow on which to try it.
pub(crate) fn silent_namespaces(flows: &[Flow], manifests: &ClusterState) -> Option<String> {
    let seen = active_namespaces(flows);
    // A cluster-wide policy is tried on the flows of all namespaces.
    if seen.is_empty() && manifests.policies.values().any(is_cluster_wide) {
        return Some(
            "the log has no allowed flow of any workload in this period, so the policies are untried"
                .to_owned(),
        );
    }

    let namespaced = manifests.policies.values().filter(|policy| !is_cluster_wide(policy));
    let mut silent: BTreeSet<&str> = namespaced.map(|policy| policy.namespace.as_str()).collect();
    silent.retain(|namespace| !seen.contains(namespace));
    if silent.is_empty() {
        return None;
    }

    Some(format!(
        "the log has no allowed flow of these namespaces in this period, so their policies are untried: {}. \
         Check the names, and use the application first",
        abridged(silent, MAX_NAMES)
    ))
}

/// Names the policies that select no pod of the cluster, the manifests or the log.
pub(crate) fn policies_without_pods(
    flows: &[Flow],
    after: &Cluster,
    manifests: &ClusterState,
) -> Option<String> {
    let ends: BTreeSet<_> = flows.iter().flat_map(|flow| [&flow.key.source, &flow.key.destination]).collect();
    let logged: Vec<_> = ends.into_iter().filter_map(|end| after.pod_of(end, None)).collect();
    let pods: Vec<&Pod> = after.state.pods.values().map(|pod| &**pod).chain(&logged).collect();
    let active = active_namespaces(flows);

    let mut unused = Vec::new();
    for policy in manifests.policies.values() {
        // `silent_namespaces` already reports the policies of namespaces without an allowed flow.
        let is_active = active.iter().any(|namespace| applies_in(policy, namespace));
        if is_active && !pods.iter().any(|pod| after.state.matches_labels(&policy.subject, pod)) {
            unused.push(policy);
        }
    }
    if unused.is_empty() {
        return None;
    }

    Some(format!(
        "these policies select no known pod, so they are untried: {}. Check their selectors",
        abridged(unused, MAX_NAMES)
    ))
}

/// Warns if multicast is on. Policies apply to it, but the log does not record it.
pub(crate) fn multicast(cluster: &Cluster, manifests: &ClusterState) -> Option<String> {
    if !cluster.has_multicast || manifests.policies.is_empty() {
        return None;
    }

    Some(
        "the log lacks multicast and broadcast, but policies apply to them. If the application uses them, they need \
         rules of their own"
            .to_owned()
    )
}

/// Names the flows that depend on present policies which the manifests lack.
///
/// Without Kubernetes, policies are files in a directory. Copying the manifests there can overwrite a file,
/// and so delete the policies that it had.
pub(crate) fn replaced_policies(flows: &[Flow], after: &Cluster, manifests: &ClusterState) -> Option<String> {
    if after.is_kubernetes() {
        return None;
    }
    let namespaces: BTreeSet<&str> =
        manifests.policies.values().map(|policy| policy.namespace.as_str()).collect();
    // It is not known which file has which present policy, so assume the worst. Policies with rules are
    // overwritten, while those without rules stay and deny everything.
    let may_vanish = |policy: &Policy| {
        has_rules(policy)
            && namespaces.contains(policy.namespace.as_str())
            && !manifests.policies.contains_key(&policy.object_name())
    };
    let mut replaced = after.clone();
    replaced.state.policies.retain(|_, policy| !may_vanish(policy));
    let denied = replay(flows, after, &replaced).denied;
    if denied.is_empty() {
        return None;
    }

    let policies = Vec::from_iter(after.policies().filter(|policy| may_vanish(policy)));
    Some(format!(
        "the manifests lack {}. If they replace the files of these policies, they cut {}. Check them together \
         with the files that stay",
        abridged(policies, MAX_NAMES),
        examples(denied.keys())
    ))
}

/// Returns the namespaces that have an allowed flow.
fn active_namespaces(flows: &[Flow]) -> BTreeSet<&str> {
    let allowed = flows.iter().filter(|flow| flow.key.denied_by.is_none());
    let ends = allowed.flat_map(|flow| [&flow.key.source, &flow.key.destination]);
    ends.filter_map(|end| end.namespace()).collect()
}
