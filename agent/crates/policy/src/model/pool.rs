//! Lets pods share their equal parts, so that 150,000 of them fit into the memory of an agent.
//!
//! The pods of a workload have the same namespace, labels and ports, and those of a node have the same node name. A whole pod
//! is shared too: by the known pods, a list that is still being read, and a snapshot that is being saved.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use arcstr::ArcStr;
use serde::Deserializer;
use serde::de::{MapAccess, Visitor};
use smallvec::SmallVec;

use super::{NamedPort, ObjectName, Pod, Pods};
use crate::labels::Labels;

/// One copy of each part that pods have in common.
#[derive(Debug, Default)]
pub struct PodPool {
    texts: Interner<ArcStr>,
    labels: Interner<ArcStr>,
    ports: Interner<Arc<Vec<NamedPort>>>,
}

impl PodPool {
    /// Returns the pod with shared parts. `known` is its last version, which is returned if nothing has changed.
    pub fn share(&mut self, pod: Pod, known: Option<&Arc<Pod>>) -> Arc<Pod> {
        if let Some(known) = known.filter(|known| ***known == pod) {
            return Arc::clone(known);
        }
        let name = known.map(|known| &known.name).filter(|name| **name == pod.name).unwrap_or(&pod.name);
        Arc::new(Pod {
            namespace: self.texts.intern(&pod.namespace),
            name: name.clone(),
            workload: self.texts.intern(&pod.workload),
            labels: Labels(self.labels.intern(&pod.labels.0)),
            // The copy has no spare capacity.
            addresses: SmallVec::from_slice(&pod.addresses),
            ports: self.ports.intern(&pod.ports),
            node: self.texts.intern(&pod.node),
            ..pod
        })
    }
}

/// A value that its copies share.
trait Shared: Clone + Ord {
    fn has_copies(&self) -> bool;
}

impl Shared for ArcStr {
    fn has_copies(&self) -> bool {
        Self::strong_count(self) > Some(1)
    }
}

impl<T: Ord> Shared for Arc<T> {
    fn has_copies(&self) -> bool {
        Self::strong_count(self) > 1
    }
}

/// A set of shared values. It drops the unused ones whenever it has doubled.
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
    deserializer.deserialize_map(PodPool::default())
}

impl<'de> Visitor<'de> for PodPool {
    type Value = Pods;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of pods")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Pods, A::Error> {
        // A map that is built at once has full nodes. Insertions in order leave them half empty.
        let mut pods = Vec::new();
        while let Some((name, pod)) = map.next_entry::<ObjectName, Pod>()? {
            let pod = self.share(pod, None);
            let shared_name = pod.object_name();
            pods.push((if shared_name == name { shared_name } else { name }, pod));
        }
        Ok(Pods::from_iter(pods))
    }
}
