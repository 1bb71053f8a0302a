//! Finds the selectors that match the labels of pods with `hostNetwork`. Policies treat such a pod as its
//! node.

use std::collections::BTreeSet;

use weave_flow_log::Workload;
use weave_policy::{ClusterState, Peer, Pod, PodSelector, Policy};
use weave_proto::text::abridged;

use crate::cluster::WorkloadName;

/// The most workloads that a note names.
const MAX_NAMED_WORKLOADS: usize = 4;

/// Returns a note for each policy that selects pods of `state` with `hostNetwork`, and for each that names
/// them in a rule.
pub fn host_network_notes<'a>(
    policies: impl Iterator<Item = &'a Policy>,
    state: &ClusterState,
) -> Vec<String> {
    let pods: Vec<&Pod> =
        state.pods.values().map(|pod| &**pod).filter(|pod| pod.host_network && !pod.finished).collect();

    let mut notes = Vec::new();
    for policy in policies {
        if let Some(names) = selected_workloads(&[&policy.subject], &pods, state) {
            notes.push(format!(
                "{policy} selects Kubernetes pods with hostNetwork, and has no effect on them: {names}"
            ));
        }

        if let Some(names) = selected_workloads(&selectors_by_pod_label(policy), &pods, state) {
            notes.push(format!(
                "a rule of {policy} selects Kubernetes pods with hostNetwork, but only the addresses of their nodes match them: {names}"
            ));
        }
    }
    notes
}

/// Returns the selectors in a policy's rules that look at labels of pods. A rule for a whole namespace is not
/// meant for a certain pod.
fn selectors_by_pod_label(policy: &Policy) -> Vec<&PodSelector> {
    let mut selectors = Vec::new();
    for peer in policy.peers() {
        if let Peer::Pods(selector) = peer
            && !selector.pods.0.is_empty()
        {
            selectors.push(selector);
        }
    }
    selectors
}

/// Names the workloads of those pods that any of the selectors matches. `None` if there are none.
fn selected_workloads(selectors: &[&PodSelector], pods: &[&Pod], state: &ClusterState) -> Option<String> {
    let mut names = BTreeSet::new();
    for &pod in pods {
        if selectors.iter().any(|selector| state.matches_labels(selector, pod)) {
            names.insert(WorkloadName::from(&Workload::from(pod)));
        }
    }
    if names.is_empty() { None } else { Some(abridged(names, MAX_NAMED_WORKLOADS)) }
}
