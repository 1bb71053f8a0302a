//! Warnings about the agent's environment, by topic. `weave status` shows them.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// Topic of the note that the container runtime lacks the network configuration.
pub const UNWRITTEN_CONFLIST: &str = "network configuration";
/// Topic of the note that the kernel refuses the rules for network policies.
pub const REFUSED_RULES: &str = "rules for network policies";
/// Topic of the note that no network policies are known, not even those of the last run.
pub const MISSING_POLICIES: &str = "list of network policies";
/// Topic of the note that the other peers may have removed this one.
pub const MEMBERSHIP: &str = "membership";
/// Topic of the note that the bridge has no room for another pod.
pub const FULL_BRIDGE: &str = "full bridge";
/// Notes of these topics are no warnings: no pod can start, so the agent is not ready.
pub const BLOCKING_TOPICS: [&str; 5] =
    [UNWRITTEN_CONFLIST, REFUSED_RULES, MISSING_POLICIES, MEMBERSHIP, FULL_BRIDGE];

/// The current warnings by topic. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Notes {
    notes: watch::Sender<BTreeMap<&'static str, String>>,
}

impl Notes {
    /// Subscribes to all warnings.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<&'static str, String>> {
        self.notes.subscribe()
    }

    /// Returns whether a topic has a warning.
    #[must_use]
    pub fn has(&self, topic: &str) -> bool {
        self.notes.borrow().contains_key(topic)
    }

    /// Sets the warning of a topic, or removes it with `None`. Logs a change.
    pub fn set(&self, topic: &'static str, note: Option<String>) {
        if self.show(topic, note.clone()) {
            if let Some(note) = note {
                tracing::warn!("{note}");
            } else {
                tracing::info!("The warning about the {topic} is resolved");
            }
        }
    }

    /// Like [`Self::set`], for what the caller has logged. Returns true if the warning has changed.
    pub fn show(&self, topic: &'static str, note: Option<String>) -> bool {
        self.notes.send_if_modified(|notes| match note {
            Some(note) => notes.insert(topic, note.clone()) != Some(note),
            None => notes.remove(topic).is_some(),
        })
    }
}
