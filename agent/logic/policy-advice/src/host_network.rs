//! Finds the selectors that match the labels of pods with `hostNetwork`. Policies treat such a pod as its
//! node.

use std::collections::BTreeSet;

use weave_flow_log::Workload;
use weave_policy::{ClusterState, Peer, Pod, PodSelector, Policy};
use weave_proto::text::abridged;

use crate::cluster::{NAMESPACE_NAME_LABEL, WorkloadName};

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

        // A rule for a whole namespace is not meant for a certain pod.
        let mut selectors = Vec::new();
        for peer in policy.peers() {
            if let Peer::Pods(selector) = peer
                && !selector.pods.0.is_empty()
            {
                selectors.push(selector);
            }
        }
        if let Some(names) = selected_workloads(&selectors, &pods, state) {
            notes.push(format!(
                "a rule of {policy} selects Kubernetes pods with hostNetwork, but only the addresses of their nodes match them: {names}"
            ));
        }
    }
    notes
}

/// Names the workloads of those pods that any of the selectors matches. `None` if there are none.
fn selected_workloads(selectors: &[&PodSelector], pods: &[&Pod], state: &ClusterState) -> Option<String> {
    let mut names = BTreeSet::new();
    for &pod in pods {
        if selectors.iter().any(|selector| matches_labels(selector, pod, state)) {
            names.insert(WorkloadName::from(&Workload::from(pod)));
        }
    }
    if names.is_empty() { None } else { Some(abridged(names, MAX_NAMED_WORKLOADS)) }
}

/// Returns whether the selector matches the labels of a pod and of its namespace, even if the pod has
/// `hostNetwork`.
pub(crate) fn matches_labels(selector: &PodSelector, pod: &Pod, state: &ClusterState) -> bool {
    let namespace = pod.namespace.as_str();
    let labels = state.namespaces.get(namespace);
    selector.pods.matches(|key| pod.labels.get(key))
        && selector
            .namespaces
            .matches(|key| if key == NAMESPACE_NAME_LABEL { Some(namespace) } else { labels?.get(key) })
}
