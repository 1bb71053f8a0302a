//! Finds the reasons for which network policies do not work as written, for the status.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use weave_policy::ObjectName;
use weave_proto::text::abridged;

/// How long the status reports that another program has changed the rules. A slow scrape of the metrics still
/// sees it.
const RESTORED_LIFETIME: Duration = Duration::from_secs(120);
/// How long the API server may lack the object of an attached pod before a warning. A short gap is normal
/// while a pod starts or ends.
const UNKNOWN_POD_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of pods that a warning names.
const MAX_NAMED_PODS: usize = 3;

/// The state of this node that the warning about the enforcement of policies describes.
#[derive(Debug, Default)]
pub(super) struct Enforcement {
    /// When the rules were last restored after a change by another program.
    pub(super) restored: Option<Instant>,
    /// Why connections that the policies forbid continue.
    pub(super) cut_error: Option<String>,
}

impl Enforcement {
    pub(super) fn warning(&self, now: Instant) -> Option<String> {
        let mut found = Vec::new();
        if self.restored.is_some_and(|at| now < at + RESTORED_LIFETIME) {
            found.push(
                "another program has changed the table weave_policy, which pauses the connections of pods or lifts their \
                 policies; the rules are restored: let that program change only its own tables"
                    .to_owned(),
            );
        }
        if let Some(error) = &self.cut_error {
            found.push(format!("cannot stop existing connections that network policies forbid: {error}"));
        }
        if found.is_empty() { None } else { Some(found.join("; ")) }
    }
}

/// The pods that are cut off because their object is missing, and since when.
#[derive(Debug, Default)]
pub(super) struct UnknownPods(BTreeMap<ObjectName, Instant>);

impl UnknownPods {
    /// Sets the pods that are unknown now. Returns a warning about those that have been for a while.
    pub(super) fn update<'a>(
        &mut self,
        pods: impl Iterator<Item = &'a ObjectName>,
        now: Instant,
    ) -> Option<String> {
        self.0 = pods.map(|name| (name.clone(), self.0.get(name).copied().unwrap_or(now))).collect();
        let overdue = self.0.iter().filter(|(_, since)| **since + UNKNOWN_POD_TIMEOUT <= now);
        let names = abridged(overdue.map(|(name, _)| name), MAX_NAMED_PODS);
        if names.is_empty() {
            return None;
        }
        Some(format!(
            "network policies cut off pods for which the API server has no object with their name and UID: {names}; \
                 for a static pod, the kubelet's log says why it cannot create the mirror pod"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_is_named_only_while_it_stays_unknown() {
        let (mut pods, start) = (UnknownPods::default(), Instant::now());
        let [old, new] = ["old", "new"].map(|name| ObjectName::new("x", name));
        assert_eq!(pods.update([&old].into_iter(), start), None);
        let warning = pods.update([&old, &new].into_iter(), start + UNKNOWN_POD_TIMEOUT).unwrap();
        assert!(warning.contains("x/old;") && !warning.contains("x/new"), "{warning}");
        assert_eq!(pods.update([&new].into_iter(), start + UNKNOWN_POD_TIMEOUT), None);
    }

    #[test]
    fn warning_about_restored_rules_ends_by_itself() {
        let start = Instant::now();
        let state = Enforcement { restored: Some(start), ..Enforcement::default() };
        assert!(state.warning(start).unwrap().contains("another program"));
        assert_eq!(state.warning(start + RESTORED_LIFETIME), None);
    }
}
