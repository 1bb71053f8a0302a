//! Lets any task raise a problem. A *note* is its text: what is wrong, and what helps.
//!
//! [`Notes`] cannot be read, so that no warning steers the agent. A task that acts on a condition needs typed state
//! for it, such as [`Holds`](crate::holds::Holds).

use std::collections::BTreeMap;

use tokio::sync::watch;

mod kinds;

pub use kinds::ProblemKind;

/// A suffix for notes that advise changing a setting. The steps depend on how the node was installed, which
/// most modules do not know.
pub const HOW_TO_SET: &str = "(`weave settings --all` shows how)";

/// The reading end of [`Notes`]. An agent has one, which belongs to its status.
pub type NotesReader = watch::Receiver<BTreeMap<ProblemKind, String>>;

/// Raises and ends problems. Cheap to clone. The default value only logs them.
#[derive(Debug, Clone, Default)]
pub struct Notes {
    notes: watch::Sender<BTreeMap<ProblemKind, String>>,
}

impl Notes {
    /// Returns new notes and their reader.
    pub fn with_reader() -> (Self, NotesReader) {
        let (notes, reader) = watch::channel(BTreeMap::new());
        (Self { notes }, reader)
    }

    /// Sets the note of a kind, or removes it with `None`. Logs a change.
    pub fn set(&self, kind: ProblemKind, note: Option<String>) {
        let has_changed = self.replace(kind, note.clone());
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

    /// Like [`Self::set`], but logs nothing.
    pub fn show(&self, kind: ProblemKind, note: Option<String>) {
        self.replace(kind, note);
    }

    /// Returns true if the note has changed.
    fn replace(&self, kind: ProblemKind, note: Option<String>) -> bool {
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
