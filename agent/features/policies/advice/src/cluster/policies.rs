//! Says where a policy applies, whether it has rules, and whether it has changed.

use weave_policy::{Direction, Policy};

/// Returns whether the policy is a ClusterNetworkPolicy, which has no namespace.
pub(crate) const fn is_cluster_wide(policy: &Policy) -> bool {
    policy.namespace.is_empty()
}

/// Returns whether the policy can apply to pods of this namespace.
pub(crate) fn applies_in(policy: &Policy, namespace: &str) -> bool {
    is_cluster_wide(policy) || policy.namespace == namespace
}

/// Returns whether a policy may have another effect in this direction than its `old` version.
pub(super) fn has_changed(old: Option<&Policy>, new: &Policy, direction: Direction) -> bool {
    let has_other_rules = old.and_then(|old| old.rules(direction)) != new.rules(direction);
    let has_other_scope = old.is_some_and(|old| old.subject != new.subject || old.tier != new.tier);
    has_other_rules || (has_other_scope && new.rules(direction).is_some())
}

/// Returns whether a policy does more than isolate its pods.
pub(crate) fn has_rules(policy: &Policy) -> bool {
    policy.ingress.iter().chain(&policy.egress).any(|rules| !rules.is_empty())
}
