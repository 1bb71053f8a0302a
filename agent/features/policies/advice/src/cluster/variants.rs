//! Groups pods by workload and by *variant*: one set of labels and named ports among the pods of a workload.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weave_flow_log::Workload;
use weave_policy::{ClusterState, WorkloadRef};

/// The labels that tell the pods of a StatefulSet apart. The template of its pods lacks them.
pub(super) const PER_POD_LABELS: [&str; 2] =
    ["statefulset.kubernetes.io/pod-name", "apps.kubernetes.io/pod-index"];

/// Identifies a workload, whatever its labels are.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WorkloadName {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) kind: String,
}

impl From<&Workload> for WorkloadName {
    fn from(Workload { namespace, name, kind, .. }: &Workload) -> Self {
        Self { namespace: namespace.clone(), name: name.clone(), kind: kind.clone() }
    }
}

impl fmt::Display for WorkloadName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, WorkloadRef::new(&self.name, &self.kind))
    }
}

/// The variants of each workload.
pub(crate) type Variants = BTreeMap<WorkloadName, BTreeSet<Workload>>;

/// Groups pods by workload and variant. Pods that differ only in [`PER_POD_LABELS`] are one variant. Pods
/// whose labels are missing are left out.
pub(crate) fn group_variants(pods: impl Iterator<Item = Workload>) -> Variants {
    let mut variants = Variants::new();
    for pod in pods.filter(|pod| !pod.is_partial) {
        variants.entry((&pod).into()).or_default().insert(variant_of(&pod));
    }
    variants
}

pub(super) fn variant_of(pod: &Workload) -> Workload {
    let labels = pod.labels.iter().filter(|(key, _)| !PER_POD_LABELS.contains(key)).collect();
    Workload { labels, ..pod.clone() }
}

/// Returns the variants of the pods that policies can select.
pub(super) fn running_variants(state: &ClusterState) -> Variants {
    let pods = state.pods.values().filter(|pod| !pod.host_network && !pod.finished);
    group_variants(pods.map(|pod| Workload::from(&**pod)))
}
