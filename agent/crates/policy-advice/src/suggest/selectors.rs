//! Chooses few labels that select all pods of a workload, also after a rollout, and no other pods of its namespace.
//!
//! The selector starts with the label that best names the workload. For each other workload that it still selects, it gets one
//! more condition. A *volatile* label is one that tends to change with a release or a run, such as `version`. It is the last
//! resort, and only tells running workloads apart.

use std::collections::BTreeSet;

use weave_flow_log::Workload;

use crate::cluster::{Cluster, Variants, WorkloadName};

/// The keys that usually name an application or a part of it, the most common first.
const NAMING_KEYS: [&str; 7] = [
    "app.kubernetes.io/name",
    "app",
    "k8s-app",
    "name",
    "app.kubernetes.io/component",
    "component",
    "app.kubernetes.io/instance",
];
/// A key that contains one of these words is volatile.
const VOLATILE_WORDS: [&str; 8] =
    ["version", "revision", "chart", "hash", "checksum", "commit", "build", "job-name"];

/// A condition for the labels of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Condition<'a> {
    Has { key: &'a str, value: &'a str },
    Lacks { key: &'a str },
}

/// The selector for a workload.
#[derive(Debug, Default)]
pub(super) struct Selection<'a> {
    pub(super) conditions: Vec<Condition<'a>>,
    /// The other workloads that it selects, because no label tells them apart.
    pub(super) others: BTreeSet<&'a WorkloadName>,
}

/// Returns the selector for the workload `name`. `variants` has all workloads, and `cluster` tells which of them run.
pub(super) fn select<'a>(name: &WorkloadName, variants: &'a Variants, cluster: &Cluster) -> Selection<'a> {
    let own: Vec<_> = variants.get(name).into_iter().flatten().collect();
    let is_met_by_all = |condition: &Condition<'_>| own.iter().all(|variant| condition.is_met_by(variant));
    let labels = own.iter().flat_map(|&variant| variant.labels.iter());
    let common: Vec<_> =
        labels.map(|(key, value)| Condition::Has { key, value }).filter(is_met_by_all).collect();
    let mut selection = Selection::default();
    selection.conditions.extend(common.iter().min_by_key(|condition| condition.rank(name)));

    let neighbours = variants.iter().filter(|(other, _)| other.namespace == name.namespace && *other != name);
    let other_variants: Vec<_> =
        neighbours.flat_map(|(other, all)| all.iter().map(move |variant| (other, variant))).collect();
    for &(other, variant) in &other_variants {
        if selection.selects(variant) {
            let both_run = cluster.running.contains_key(name) && cluster.running.contains_key(other);
            let lacking =
                variant.labels.iter().map(|(key, _)| Condition::Lacks { key }).filter(is_met_by_all);
            let excluding = common.iter().copied().chain(lacking).filter(|it| !it.is_met_by(variant));
            let usable = excluding.filter(|condition| both_run || !condition.is_volatile());
            selection.conditions.extend(usable.min_by_key(|condition| condition.rank(name)));
        }
    }
    let selected = other_variants.into_iter().filter(|(_, variant)| selection.selects(variant));
    selection.others = selected.map(|(other, _)| other).collect();
    selection
}

impl Selection<'_> {
    fn selects(&self, variant: &Workload) -> bool {
        self.conditions.iter().all(|condition| condition.is_met_by(variant))
    }
}

/// How well a condition suits a selector. The best comes first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// The key is this item of [`NAMING_KEYS`].
    NamingKey(usize),
    /// The value is the workload's name.
    NamingValue,
    OtherLabel,
    MissingLabel,
    VolatileLabel,
    MissingVolatileLabel,
}

impl<'a> Condition<'a> {
    pub(super) const fn key(self) -> &'a str {
        match self {
            Self::Has { key, .. } | Self::Lacks { key } => key,
        }
    }

    pub(super) fn is_volatile(self) -> bool {
        VOLATILE_WORDS.iter().any(|word| self.key().contains(word))
    }

    fn is_met_by(self, variant: &Workload) -> bool {
        match self {
            Self::Has { key, value } => variant.labels.get(key) == Some(value),
            Self::Lacks { key } => variant.labels.get(key).is_none(),
        }
    }

    fn rank(self, workload: &WorkloadName) -> Rank {
        match self {
            Self::Has { .. } if self.is_volatile() => Rank::VolatileLabel,
            Self::Has { key, value } => match NAMING_KEYS.iter().position(|naming| *naming == key) {
                Some(index) => Rank::NamingKey(index),
                None if value == workload.name => Rank::NamingValue,
                None => Rank::OtherLabel,
            },
            Self::Lacks { .. } if self.is_volatile() => Rank::MissingVolatileLabel,
            Self::Lacks { .. } => Rank::MissingLabel,
        }
    }
}
