//! Prints what a command has changed, as text or as JSON.

use serde::Serialize;
use weave_proto::PeerName;

use super::rollout::Rollout;
use crate::error::{CommandError, CommandResult};
use crate::terminal::{JsonArgs, Terminal};

pub(super) const UNCHANGED: &str = "Nothing has changed.";

/// The output of `--json`.
#[derive(Serialize)]
pub(crate) struct Outcome {
    changed: bool,
    #[serde(flatten)]
    details: Option<Details>,
    #[serde(flatten)]
    rollout: Option<Rollout>,
    /// Fails the command after the output.
    #[serde(skip)]
    pub error: Option<CommandError>,
}

/// The fields that a command adds to its JSON. They are in alphabetical order, as in the released output.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Details {
    AdminKey {
        key: String,
    },
    AcceptedLosses {
        accepted: Vec<String>,
    },
    RestoredNode {
        peer: PeerName,
    },
    Changes {
        changes: Vec<Change>,
    },
    DryRun {
        /// What the policies would newly allow. `None` if the mesh has them already.
        #[serde(skip_serializing_if = "Option::is_none")]
        openings: Option<Vec<String>>,
        would_change: bool,
    },
    Reset {
        /// What became of the node's addresses. `None` if it was in no mesh.
        message: Option<String>,
        #[serde(flatten)]
        objects: RemovedObjects,
    },
    WeaveNetReset(RemovedObjects),
}

/// A changed setting of the mesh, or the hash of its policies. `None` means that it is not set.
#[derive(Serialize)]
pub(crate) struct Change {
    pub key: &'static str,
    pub new: Option<String>,
    pub old: Option<String>,
}

/// The names of the objects that `weave reset` has found.
#[derive(Default, Serialize)]
pub(crate) struct RemovedObjects {
    pub removed: Vec<String>,
    pub would_remove: Vec<String>,
}

impl Outcome {
    pub(crate) const fn changed() -> Self {
        Self::changed_if(true)
    }

    pub(crate) const fn unchanged() -> Self {
        Self::changed_if(false)
    }

    pub(crate) const fn changed_if(changed: bool) -> Self {
        Self { changed, details: None, rollout: None, error: None }
    }

    pub(crate) fn with_details(self, details: Details) -> Self {
        Self { details: Some(details), ..self }
    }

    pub(crate) fn with_rollout(self, rollout: Rollout) -> Self {
        Self { rollout: Some(rollout), ..self }
    }
}

/// Runs a command, and prints its outcome. With `--json`, its text goes to standard error, because a question
/// may refer to it.
pub(crate) fn report(
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
    command: impl FnOnce(&mut Terminal<'_>) -> CommandResult<Outcome>,
) -> CommandResult {
    let outcome = if output.json {
        let shows_progress = terminal.shows_progress;
        command(&mut Terminal {
            out: &mut std::io::stderr(),
            err: &mut *terminal.err,
            shows_progress,
            is_interactive: false,
        })?
    } else {
        command(terminal)?
    };

    if output.json {
        terminal.print_json(&outcome)?;
    } else if !outcome.changed {
        terminal.print_line(UNCHANGED)?;
    }

    if let Some(rollout) = outcome.rollout {
        if !output.json && (outcome.changed || !rollout.is_complete()) {
            write!(terminal.out, "{rollout}")?;
        }
        rollout.result()?;
    }
    outcome.error.map_or(Ok(()), Err)
}
