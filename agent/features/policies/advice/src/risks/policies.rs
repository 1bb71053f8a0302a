//! Finds the parts of a policy whose effect the flow log cannot predict.

use std::collections::BTreeSet;

use weave_policy::{Operator, Peer, Policy};

use crate::cluster::Cluster;
use crate::naming::is_volatile;

/// Returns one sentence for each part of a policy that the log cannot vouch for.
pub(crate) fn doubts_about_policy(policy: &Policy, cluster: &Cluster) -> Vec<String> {
    let mut doubts = Vec::new();
    for key in volatile_keys(policy) {
        doubts.push(format!("{policy} selects by the label {key}, which the next release or run may change"));
    }
    if cluster.divides_pod_range(policy) {
        doubts.push(format!(
            "{policy} has an ipBlock for a part of the pods' range. The log has no addresses of pods, so it \
             cannot tell which pods that block matches"
        ));
    }
    doubts
}

/// Returns the labels whose values a policy compares, although they change with a release or a run.
fn volatile_keys(policy: &Policy) -> BTreeSet<&String> {
    let mut selectors = vec![&policy.subject];
    for peer in policy.peers() {
        if let Peer::Pods(selector) = peer {
            selectors.push(selector);
        }
    }
    let mut keys = BTreeSet::new();
    for requirement in selectors.iter().flat_map(|selector| &selector.pods.0) {
        if matches!(requirement.operator, Operator::In(_) | Operator::NotIn(_))
            && is_volatile(&requirement.key)
        {
            keys.insert(&requirement.key);
        }
    }
    keys
}
