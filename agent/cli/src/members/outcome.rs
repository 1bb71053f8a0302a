//! Prints what a command has changed, as text or as JSON.

use std::net::IpAddr;

use serde::Serialize;
use weave_policy::Labels;
use weave_proto::PeerName;
use weave_proto::routes::Route;

use super::rollout::Rollout;
use crate::closed_pipe::DiscardIfClosed;
use crate::error::{CommandError, CommandResult};
use crate::terminal::{JsonArgs, Terminal};

pub(super) const UNCHANGED: &str = "Nothing has changed.";

/// What a command has done. Its serialized form is the output of `--json`.
#[derive(Serialize)]
pub(crate) struct Outcome {
    changed: bool,
    #[serde(flatten)]
    details: Option<Details>,
    #[serde(flatten)]
    rollout: Option<Rollout>,
    /// The error of a command that has done only a part of its work. [`report`] returns it after the output.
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
    Findings(Findings),
    Routes {
        /// The running containers to which the added or removed route applies.
        containers: Vec<AffectedContainer>,
        /// All routes after the change.
        routes: Vec<Route>,
    },
    DryRun {
        #[serde(flatten)]
        findings: Findings,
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

/// What an edit of the mesh's configuration changes, and what the command has found out about its effects.
#[derive(Default, Serialize)]
pub(crate) struct Findings {
    pub changes: Vec<Change>,
    /// The flows of the log that the new policies deny.
    pub denied: Vec<String>,
    /// One sentence for each protection that is lifted.
    pub openings: Vec<String>,
    pub rerouted: Vec<ReroutedFlow>,
    /// The nodes whose agents restart.
    pub restarts: Vec<String>,
    pub selects_nothing: Vec<PolicyWithoutContainers>,
    /// The nodes that have not sent their flow log.
    pub unanswered: Vec<String>,
}

/// A flow of the log that new routes send another way. `old` and `new` are the exit nodes, if it has any.
#[derive(Serialize)]
pub(crate) struct ReroutedFlow {
    pub conn: String,
    pub connections: u64,
    pub dst: String,
    pub new: Option<String>,
    pub old: Option<String>,
    pub src: String,
}

/// A changed setting or route of the mesh, or the hash of its policies. `None` means that it is not set.
#[derive(Serialize)]
pub(crate) struct Change {
    pub key: String,
    pub new: Option<String>,
    pub old: Option<String>,
}

/// A container whose traffic a change of the routes redirects.
#[derive(Serialize)]
pub(crate) struct AffectedContainer {
    pub name: String,
    /// `None` if its labels are unknown.
    pub namespace: Option<String>,
    pub node: String,
    #[serde(skip)]
    pub address: IpAddr,
}

impl AffectedContainer {
    /// Returns `NAMESPACE/NAME`, or only the name if the namespace is unknown.
    pub(crate) fn full_name(&self) -> String {
        match &self.namespace {
            Some(namespace) => format!("{namespace}/{}", self.name),
            None => self.name.clone(),
        }
    }
}

/// A new policy that selects none of the containers in its namespace.
#[derive(Serialize)]
pub(crate) struct PolicyWithoutContainers {
    /// One container for each workload and set of labels.
    pub containers: Vec<UnselectedContainer>,
    pub policy: String,
}

/// A container with the labels that selectors see.
#[derive(Serialize)]
pub(crate) struct UnselectedContainer {
    pub labels: Labels,
    pub name: String,
    pub namespace: String,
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

    fn print_text(&self, terminal: &mut Terminal<'_>) -> CommandResult {
        if matches!(self.details, Some(Details::DryRun { would_change: false, .. })) {
            terminal.print_line("Nothing would change.")?;
        } else if !self.changed {
            terminal.print_line(UNCHANGED)?;
        }
        // A repeated command changes nothing, but still names the nodes that lack the earlier change.
        if let Some(rollout) = &self.rollout
            && (self.changed || !rollout.is_complete())
        {
            write!(terminal.out, "{rollout}")?;
        }
        Ok(())
    }

    /// Returns an error if the change has not reached a connected node, or if the command has failed in part.
    fn into_result(self) -> CommandResult {
        if let Some(rollout) = self.rollout {
            rollout.result()?;
        }
        self.error.map_or(Ok(()), Err)
    }
}

/// Runs a command, and prints its outcome. With `--json`, standard output has only the JSON. The command's text
/// then goes to standard error, because the operator may have to confirm what it shows.
pub(crate) fn report(
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
    command: impl FnOnce(&mut Terminal<'_>) -> CommandResult<Outcome>,
) -> CommandResult {
    if !output.json {
        let outcome = command(terminal)?;
        outcome.print_text(terminal)?;
        return outcome.into_result();
    }

    // `terminal.err` can be borrowed only once, so `out` gets its own handle of standard error.
    let outcome = command(&mut Terminal {
        out: &mut DiscardIfClosed(&mut std::io::stderr()),
        err: &mut *terminal.err,
        is_err_terminal: terminal.is_err_terminal,
        is_interactive: false,
    })?;
    terminal.print_json(&outcome)?;
    outcome.into_result()
}
