//! Finds the selectors that match the labels of pods with `hostNetwork`. Policies treat such a pod as its node.

use std::collections::BTreeSet;

use weave_flow_log::Workload;
use weave_policy::{ClusterState, Peer, Pod, PodSelector, Policy};
use weave_proto::text::abridged;

use crate::cluster::{NAMESPACE_NAME_LABEL, WorkloadName, peers_of};

/// The most workloads that a note names.
const MAX_NAMED_WORKLOADS: usize = 4;

/// Returns a note for each policy that selects pods of `state` with `hostNetwork`, and for each that names them in a rule.
pub fn host_network_notes<'a>(
    policies: impl Iterator<Item = &'a Policy>,
    state: &ClusterState,
) -> Vec<String> {
    let pods: Vec<&Pod> =
        state.pods.values().map(|pod| &**pod).filter(|pod| pod.host_network && !pod.finished).collect();
    let selected = |selectors: &[&PodSelector]| {
        let matching = pods.iter().filter(|pod| selectors.iter().any(|it| matches_labels(it, pod, state)));
        let names: BTreeSet<_> = matching.map(|&pod| WorkloadName::from(&Workload::from(pod))).collect();
        (!names.is_empty()).then(|| abridged(names, MAX_NAMED_WORKLOADS))
    };
    let mut notes = Vec::new();
    for policy in policies {
        if let Some(names) = selected(&[&policy.subject]) {
            notes.push(format!(
                "{policy} selects Kubernetes pods with hostNetwork, and has no effect on them: {names}"
            ));
        }
        // A rule for a whole namespace is not meant for a certain pod.
        let peers =
            peers_of(policy).filter_map(|peer| if let Peer::Pods(it) = peer { Some(it) } else { None });
        if let Some(names) = selected(&Vec::from_iter(peers.filter(|it| !it.pods.0.is_empty()))) {
            notes.push(format!(
                "a rule of {policy} selects Kubernetes pods with hostNetwork, but only the addresses of their nodes match them: {names}"
            ));
        }
    }
    notes
}

/// Returns whether the selector matches the labels of a pod and of its namespace, even if the pod has `hostNetwork`.
pub(crate) fn matches_labels(selector: &PodSelector, pod: &Pod, state: &ClusterState) -> bool {
    let namespace = pod.namespace.as_str();
    let labels = state.namespaces.get(namespace);
    selector.pods.matches(|key| pod.labels.get(key))
        && selector
            .namespaces
            .matches(|key| if key == NAMESPACE_NAME_LABEL { Some(namespace) } else { labels?.get(key) })
}
