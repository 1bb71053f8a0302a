//! Finds new policies whose selector is probably wrong: they select nothing, although their namespace has pods.

use weave_policy::{ClusterState, Pod, PodSelector, Policy, Selector};

/// An added or changed policy that selects no pod.
#[derive(Debug)]
pub struct UnmatchedPolicy<'a> {
    /// The policy.
    pub policy: &'a Policy,
    /// The pods of the namespaces to which it applies. At least one.
    pub pods: Vec<&'a Pod>,
}

/// Returns such policies of `after`. One for an empty namespace is left out, because policies often come before
/// their application. So is one that `before` has, because its pods may only have stopped.
pub fn unmatched_policies<'a>(before: &ClusterState, after: &'a ClusterState) -> Vec<UnmatchedPolicy<'a>> {
    let mut unmatched = Vec::new();
    for (name, policy) in &after.policies {
        if before.policies.get(name) == Some(policy) {
            continue;
        }
        let any_pod =
            PodSelector { namespaces: policy.subject.namespaces.clone(), pods: Selector::default() };
        let pods: Vec<&Pod> =
            after.pods.values().map(|pod| &**pod).filter(|pod| after.selects(&any_pod, pod)).collect();
        if !pods.is_empty() && !pods.iter().any(|pod| after.selects(&policy.subject, pod)) {
            unmatched.push(UnmatchedPolicy { policy, pods });
        }
    }
    unmatched
}
