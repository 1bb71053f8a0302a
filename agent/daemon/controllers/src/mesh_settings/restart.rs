//! Describes a restart in place, with which the agent applies other shared settings.
//!
//! The process executes its own program again. So it keeps its ID, its terminal and its unit, and an update
//! on the disk has no effect. If the new settings make it fail, it restarts once more with the *last good*
//! ones, and reports that.

use std::path::Path;
use std::{env, fs, io};

use serde::{Deserialize, Serialize};
use weave_cni::restart::MARKER;
use weave_settings::sources::RESTART_VARIABLE;
use weave_settings::table::{TABLE, Values};

/// The text for the log, and for new containers that must wait for the restart.
pub const REASON: &str = "the agent restarts to apply the settings of the mesh";

/// What the next agent must know. It receives this as JSON in [`RESTART_VARIABLE`].
#[derive(Debug, Clone, Serialize, Deserialize)]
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
    /// Returns the restart with the last good values, after the tried ones have caused `error`.
    pub fn into_restart(self, error: &anyhow::Error) -> Restart {
        let failure = FailedStart { values: self.tried, error: format!("{error:#}") };
        Restart { last_good: self.last_good, failure: Some(failure) }
    }
}

impl Restart {
    /// Returns a restart into another mesh. No values are known to work there, so the fallback has only the
    /// settings that protect the node, such as `encrypt`.
    pub fn with_protections() -> Self {
        let mut last_good = Values::new();
        for setting in TABLE {
            if let Some(protection) = setting.protection {
                last_good.insert(setting.name.to_owned(), protection.to_owned());
            }
        }
        Self { last_good, failure: None }
    }

    /// Returns the restart that has begun this run, if any. An unreadable description is logged, and the run
    /// then counts as an ordinary start.
    pub fn of_this_run() -> Option<Self> {
        let json = env::var_os(RESTART_VARIABLE)?;
        match serde_json::from_slice(json.as_encoded_bytes()) {
            Ok(restart) => Some(restart),
            Err(error) => {
                tracing::warn!(variable = RESTART_VARIABLE, %error, "ignoring an unreadable restart state");
                None
            }
        }
    }
}

/// Makes commands and the CNI plugin wait for the next agent. If the marker cannot be written, they fail
/// instead, as with a stopped agent.
pub fn hold_clients(run_dir: &Path) {
    let marker = run_dir.join(MARKER);
    if let Err(error) = fs::write(&marker, "") {
        tracing::warn!(file = %marker.display(), %error, "cannot make clients wait for the restart");
    }
}

/// Ends the wait that [`hold_clients`] has begun, if any.
pub fn release_clients(run_dir: &Path) {
    let marker = run_dir.join(MARKER);
    match fs::remove_file(&marker) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(file = %marker.display(), %error, "cannot remove the restart marker"),
    }
}
