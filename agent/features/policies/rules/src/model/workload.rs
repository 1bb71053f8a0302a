//! The name and kind of the object that has created a pod.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The kinds of workloads outside Kubernetes.
const CONTAINER_KINDS: [&str; 3] = ["Compose", "Container", "Nomad"];

/// The name and kind of a workload, such as the ReplicaSet `web-5d9c`.
///
/// It is written and ordered as the text `name[Kind]`, also in JSON. The name may contain brackets. Clones
/// share one allocation, so a pod spends only a pointer on it.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", from = "String")]
pub struct WorkloadRef(Arc<Parsed>);

#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Parsed {
    text: Box<str>,
    /// The position of the bracket before the kind. `None` if the text has no kind.
    bracket: Option<usize>,
}

impl WorkloadRef {
    /// Creates a reference to the object with this name and kind.
    pub fn new(name: &str, kind: &str) -> Self {
        Self::from(format!("{name}[{kind}]"))
    }

    /// Returns the object's name.
    pub fn name(&self) -> &str {
        let text = self.as_str();
        match self.0.bracket {
            Some(bracket) => &text[..bracket],
            None => text,
        }
    }

    /// Returns the object's kind. `None` if the reference was read from a text without one.
    pub fn kind(&self) -> Option<&str> {
        let text = self.as_str();
        text[self.0.bracket?..].strip_prefix('[')?.strip_suffix(']')
    }

    /// Returns whether the workload consists of containers outside Kubernetes.
    pub fn is_of_containers(&self) -> bool {
        self.kind().is_some_and(|kind| CONTAINER_KINDS.contains(&kind))
    }

    /// Returns the text for people. Only a workload of Kubernetes has its kind in it.
    pub fn display_name(&self) -> &str {
        if self.is_of_containers() { self.name() } else { self.as_str() }
    }

    /// Returns the text `name[Kind]`.
    pub fn as_str(&self) -> &str {
        &self.0.text
    }

    /// Returns whether a clone of this value exists.
    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

impl From<String> for WorkloadRef {
    fn from(text: String) -> Self {
        let bracket = text.strip_suffix(']').and_then(|rest| rest.rfind('['));
        Self(Arc::new(Parsed { text: text.into(), bracket }))
    }
}

impl From<&str> for WorkloadRef {
    fn from(text: &str) -> Self {
        Self::from(text.to_owned())
    }
}

impl From<WorkloadRef> for String {
    fn from(workload: WorkloadRef) -> Self {
        workload.as_str().to_owned()
    }
}

impl fmt::Display for WorkloadRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for WorkloadRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_is_split_and_written_back_unchanged() {
        for (text, name, kind) in [
            ("web[Job]", "web", Some("Job")),
            ("a[0][Pod]", "a[0]", Some("Pod")),
            ("a[[Pod]", "a[", Some("Pod")),
            ("é[]", "é", Some("")),
            ("web[", "web[", None),
            ("]", "]", None),
            ("", "", None),
        ] {
            let json = serde_json::to_string(text).unwrap();
            let workload: WorkloadRef = serde_json::from_str(&json).unwrap();
            assert_eq!((workload.name(), workload.kind()), (name, kind));
            assert_eq!(serde_json::to_string(&workload).unwrap(), json);
        }
    }

    #[test]
    fn workloads_are_ordered_by_their_text() {
        assert!(WorkloadRef::new("web-2", "Job") < WorkloadRef::new("web", "Job"));
    }
}
