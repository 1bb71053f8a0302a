//! Keeps the reasons for which new containers must wait, and shows each as a problem.

use std::collections::BTreeMap;

use tokio::sync::watch;

use crate::notes::{Notes, ProblemKind};

/// What new containers wait for. A refused container is told the first one in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// The addresses of a node that is not admitted may belong to others by now.
    Admission,
    /// The settings of the mesh.
    Settings,
    /// The policies in this node's directory.
    PolicyFiles,
    /// The policies that the peers enforce.
    PeerPolicies,
    /// The routes through other nodes.
    Routes,
}

impl Hold {
    const fn problem(self) -> ProblemKind {
        match self {
            Self::Admission => ProblemKind::NotAdmitted,
            Self::Settings => ProblemKind::AwaitedSettings,
            Self::PolicyFiles => ProblemKind::MissingPolicyFiles,
            Self::PeerPolicies => ProblemKind::MissingPolicyDir,
            Self::Routes => ProblemKind::MissingRoutes,
        }
    }
}

/// The current holds, each with its reason. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Holds {
    reasons: watch::Sender<BTreeMap<Hold, String>>,
    notes: Notes,
}

impl Holds {
    /// Begins without a hold.
    pub fn new(notes: Notes) -> Self {
        Self { reasons: watch::Sender::default(), notes }
    }

    /// Begins a hold, or ends it with `None`. Logs a change.
    pub fn set(&self, hold: Hold, reason: Option<String>) {
        self.store(hold, reason.clone());
        self.notes.set(hold.problem(), reason);
    }

    /// Like [`Self::set`], but logs nothing.
    pub fn set_quietly(&self, hold: Hold, reason: Option<String>) {
        self.store(hold, reason.clone());
        self.notes.show(hold.problem(), reason);
    }

    fn store(&self, hold: Hold, reason: Option<String>) {
        self.reasons.send_modify(|reasons| {
            match reason {
                Some(reason) => reasons.insert(hold, reason),
                None => reasons.remove(&hold),
            };
        });
    }

    /// Returns the reason of a hold while it lasts.
    pub fn reason(&self, hold: Hold) -> Option<String> {
        self.reasons.borrow().get(&hold).cloned()
    }

    /// Returns the reason of the first hold. `None` if containers may be attached.
    pub fn first_reason(&self) -> Option<String> {
        self.reasons.borrow().values().next().cloned()
    }

    /// Returns when there is no hold.
    pub async fn released(&self) {
        // This cannot fail, because `self` has the sender.
        drop(self.reasons.subscribe().wait_for(BTreeMap::is_empty).await);
    }
}
