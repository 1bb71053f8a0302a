//! Warnings about the agent's environment, by topic. `weave status` shows them.

use std::collections::BTreeMap;

use tokio::sync::watch;

mod topic;

pub use topic::{Reason, Severity, Topic};

/// The current warnings by topic. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Notes {
    notes: watch::Sender<BTreeMap<Topic, String>>,
}

impl Notes {
    /// Subscribes to all warnings.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<Topic, String>> {
        self.notes.subscribe()
    }

    /// Returns whether a topic has a warning.
    pub fn has(&self, topic: Topic) -> bool {
        self.notes.borrow().contains_key(&topic)
    }

    /// Sets the warning of a topic, or removes it with `None`. Logs a change.
    pub fn set(&self, topic: Topic, note: Option<String>) {
        if self.show(topic, note.clone()) {
            if let Some(note) = note {
                tracing::warn!("{note}");
            } else {
                tracing::info!(?topic, "a warning is resolved");
            }
        }
    }

    /// Like [`Self::set`], but logs nothing. Returns true if the warning has changed.
    pub fn show(&self, topic: Topic, note: Option<String>) -> bool {
        self.notes.send_if_modified(|notes| match note {
            Some(note) => notes.insert(topic, note.clone()) != Some(note),
            None => notes.remove(&topic).is_some(),
        })
    }
}
