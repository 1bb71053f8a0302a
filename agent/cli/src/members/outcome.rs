//! Prints what a command has changed, as text or as JSON.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use super::rollout::Rollout;
use crate::error::{CommandError, CommandResult};
use crate::terminal::{JsonArgs, Terminal};

pub(super) const UNCHANGED: &str = "Nothing has changed.";

/// The output of `--json`.
#[derive(Serialize)]
pub(crate) struct Outcome {
    changed: bool,
    #[serde(flatten)]
    details: BTreeMap<&'static str, Value>,
    #[serde(flatten)]
    rollout: Option<Rollout>,
    /// Fails the command after the output.
    #[serde(skip)]
    pub error: Option<CommandError>,
}

impl Outcome {
    pub(crate) const fn new(changed: bool, rollout: Option<Rollout>) -> Self {
        Self { changed, details: BTreeMap::new(), rollout, error: None }
    }

    /// Adds a field to the JSON.
    pub(crate) fn with(mut self, field: &'static str, value: impl Into<Value>) -> Self {
        self.details.insert(field, value.into());
        self
    }
}

/// Runs a command, and prints its outcome. With `--json`, its text goes to standard error, because a question may refer to it.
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
