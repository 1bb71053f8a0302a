//! Lets any task raise a problem. A *note* is its text: what is wrong, and what helps.

use std::collections::BTreeMap;

use tokio::sync::watch;

mod kinds;

pub use kinds::ProblemKind;

/// A suffix for notes that advise changing a setting. The steps depend on how the node was installed, which
/// most modules do not know.
pub const HOW_TO_SET: &str = "(`weave settings --all` shows how)";

/// The current notes by kind. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Notes {
    notes: watch::Sender<BTreeMap<ProblemKind, String>>,
}

impl Notes {
    /// Subscribes to all notes.
    pub fn subscribe(&self) -> watch::Receiver<BTreeMap<ProblemKind, String>> {
        self.notes.subscribe()
    }

    /// Returns whether a kind has a note.
    pub fn has(&self, kind: ProblemKind) -> bool {
        self.notes.borrow().contains_key(&kind)
    }

    /// Sets the note of a kind, or removes it with `None`. Logs a change.
    pub fn set(&self, kind: ProblemKind, note: Option<String>) {
        let has_changed = self.show(kind, note.clone());
        if !has_changed {
            return;
        }
        match note {
            Some(note) => tracing::warn!("{note}"),
            None => tracing::info!(topic = ?kind, "a warning is resolved"),
        }
    }

    /// Logs a note, and adds it to the one that the kind already has.
    pub fn append(&self, kind: ProblemKind, note: String) {
        tracing::warn!("{note}");
        self.notes.send_modify(|notes| {
            notes.entry(kind).and_modify(|earlier| *earlier = format!("{earlier}; {note}")).or_insert(note);
        });
    }

    /// Like [`Self::set`], but logs nothing. Returns true if the note has changed.
    pub fn show(&self, kind: ProblemKind, note: Option<String>) -> bool {
        self.notes.send_if_modified(|notes| {
            if notes.get(&kind) == note.as_ref() {
                return false;
            }
            match note {
                Some(note) => notes.insert(kind, note),
                None => notes.remove(&kind),
            };
            true
        })
    }
}
