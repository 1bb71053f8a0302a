//! Lets pods share their equal parts, so that 150,000 of them fit into the memory of an agent.
//!
//! The pods of a workload have the same namespace, labels and ports, and those of a node have the same node
//! name. A whole pod is shared too: by the known pods, a list that is still being read, and a snapshot that is
//! being saved.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use arcstr::ArcStr;
use serde::Deserializer;
use serde::de::{MapAccess, Visitor};
use smallvec::SmallVec;

use super::{NamedPort, ObjectName, Pod, Pods, WorkloadRef};
use crate::labels::Labels;

/// One copy of each part that pods have in common.
#[derive(Debug, Default)]
pub struct PodPool {
    texts: Interner<ArcStr>,
    workloads: Interner<WorkloadRef>,
    labels: Interner<ArcStr>,
    ports: Interner<Arc<Vec<NamedPort>>>,
}

impl PodPool {
    /// Returns the pod with shared parts. `known` is its last version, which is returned if nothing has
    /// changed.
    pub fn share(&mut self, pod: Pod, known: Option<&Arc<Pod>>) -> Arc<Pod> {
        let mut name = pod.name.clone();
        if let Some(known) = known {
            if **known == pod {
                return Arc::clone(known);
            }
            // The keys of several maps share the text of the known name. A second copy would stay next to it.
            if known.name == pod.name {
                name = known.name.clone();
            }
        }
        Arc::new(Pod {
            namespace: self.texts.intern(&pod.namespace),
            name,
            workload: self.workloads.intern(&pod.workload),
            labels: Labels(self.labels.intern(&pod.labels.0)),
            // Unlike the original, the copy has no spare capacity.
            addresses: SmallVec::from_slice(&pod.addresses),
            ports: self.ports.intern(&pod.ports),
            node: self.texts.intern(&pod.node),
            ..pod
        })
    }
}

/// A pointer that counts its references.
trait Shared: Clone + Ord {
    /// Returns whether anything refers to the value apart from this pointer.
    fn has_copies(&self) -> bool;
}

impl Shared for ArcStr {
    fn has_copies(&self) -> bool {
        // A static text has no counter. It owns no memory, so the pool need not keep it.
        Self::strong_count(self).is_some_and(|count| count > 1)
    }
}

impl Shared for WorkloadRef {
    fn has_copies(&self) -> bool {
        self.is_shared()
    }
}

impl<T: Ord> Shared for Arc<T> {
    fn has_copies(&self) -> bool {
        Self::strong_count(self) > 1
    }
}

/// A set of shared values. Whenever it has doubled, it drops those that no pod uses. So the amortised cost of
/// that scan is constant per value.
#[derive(Debug)]
struct Interner<T> {
    values: BTreeSet<T>,
    /// How many values were in use at the last check.
    used: usize,
}

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self { values: BTreeSet::new(), used: 0 }
    }
}

impl<T: Shared> Interner<T> {
    /// Returns the set's copy of the value. Adds the value if it is new.
    fn intern(&mut self, value: &T) -> T {
        if let Some(shared) = self.values.get(value) {
            return shared.clone();
        }
        if self.values.len() > 2 * self.used {
            self.values.retain(T::has_copies);
            self.used = self.values.len();
        }
        self.values.insert(value.clone());
        value.clone()
    }
}

/// Reads a map of pods. Each pod shares its parts before the next one is read.
pub(super) fn deserialize_pods<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Pods, D::Error> {
    deserializer.deserialize_map(PodsVisitor)
}

struct PodsVisitor;

impl<'de> Visitor<'de> for PodsVisitor {
    type Value = Pods;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of pods")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Pods, A::Error> {
        let mut pool = PodPool::default();
        let mut pods = Vec::new();
        while let Some((mut key, pod)) = map.next_entry::<ObjectName, Pod>()? {
            let pod = pool.share(pod, None);
            // The key was read into texts of its own. An equal one from the pod shares the pod's texts.
            if key == pod.object_name() {
                key = pod.object_name();
            }
            pods.push((key, pod));
        }
        // A B-tree that is built at once has full nodes. Insertions in order would leave them half empty.
        Ok(Pods::from_iter(pods))
    }
}
