//! Restarts the agent in place, so that it runs with other shared settings.
//!
//! The process executes its own program again. So it keeps its ID, its terminal and its unit, and an update on the disk has no
//! effect. If the new settings make it fail, it restarts once more with the *last good* ones, and reports that.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use weave_cni::restart::MARKER;
use weave_settings::sources::RESTART_VARIABLE;
use weave_settings::table::{TABLE, Values};

/// The error with which the agent ends for a restart, and what the next agent must know.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[error("the agent restarts to apply the settings of the mesh")]
pub struct Restart {
    pub(crate) last_good: Values,
    pub failure: Option<FailedStart>,
}

/// Shared values with which the agent could not run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FailedStart {
    pub values: Values,
    pub error: String,
}

/// The values that a start tries, and those to return to.
pub struct Fallback {
    pub(crate) tried: Values,
    pub(crate) last_good: Values,
}

impl Fallback {
    pub fn into_restart(self, error: &anyhow::Error) -> Restart {
        let failure = FailedStart { values: self.tried, error: format!("{error:#}") };
        Restart { last_good: self.last_good, failure: Some(failure) }
    }
}

impl Restart {
    /// Returns a restart into another mesh, of whose values none is known to be good.
    pub fn with_protections() -> Self {
        let protections = TABLE.iter().filter_map(|it| Some((it.name.to_owned(), it.protection?.to_owned())));
        Self { last_good: protections.collect(), failure: None }
    }

    /// Returns the restart that has begun this run, if any.
    pub fn of_this_run() -> Option<Self> {
        serde_json::from_str(std::env::var_os(RESTART_VARIABLE)?.to_str()?).ok()
    }

    /// Replaces this process. Returns only an error.
    pub fn execute(&self) -> Result<()> {
        let (mut command, mut words) = (Command::new("/proc/self/exe"), std::env::args_os());
        command.arg0(words.next().unwrap_or_default()).args(words);
        Err(command.env(RESTART_VARIABLE, serde_json::to_string(self)?).exec())
            .context("cannot start this program again")
    }
}

/// Sets whether commands and the CNI plugin wait for the next agent. After an error they fail instead, as with a stopped agent.
pub fn mark(run_dir: &Path, is_restarting: bool) {
    let marker = run_dir.join(MARKER);
    let _ = if is_restarting { std::fs::write(marker, "") } else { std::fs::remove_file(marker) };
}
