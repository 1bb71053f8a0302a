//! What the command line does to its node. Tests replace it, so that they can run every command without root.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use weave_diagnose::doctor;
use weave_diagnose::weave_net::WeaveNetPaths;
use weave_kernel::KernelError;
use weave_proto::Names;
use weave_settings::sources::Invocation;

use crate::service_settings::ServiceSettings;

/// Runs the agent, and examines and resets its node.
pub(crate) trait Backend {
    /// Reads the settings file of the agent's systemd unit.
    fn service_settings(&self) -> ServiceSettings;

    /// Returns whether this process may change the node's network.
    fn is_privileged(&self) -> bool;

    /// Runs the agent until it is stopped. Logging is set up already.
    fn launch(&self, invocation: Invocation) -> anyhow::Result<()>;

    /// Checks whether the agent could run, and changes nothing. Returns its warnings.
    fn check(&self, invocation: Invocation) -> anyhow::Result<Vec<String>>;

    /// Removes the agent's kernel state and files while no agent runs. Continues after failures.
    fn reset(&self, paths: &ResetPaths) -> Vec<ResetItem>;

    /// Returns the number of containers that have an interface of weave.
    fn attached_containers(&self) -> Result<usize, KernelError>;

    /// Finds what Weave Net left, and lists or removes it. Continues after failures.
    ///
    /// # Errors
    /// Returns an error if the search fails. Then nothing was removed.
    fn handle_leftovers(&self, paths: &WeaveNetPaths, action: LeftoverAction) -> io::Result<Vec<ResetItem>>;

    /// Returns whether Docker is the node's only container runtime.
    fn has_only_docker(&self) -> bool;

    /// Runs the installed CNI plugin once, as a container runtime does.
    fn try_shim(&self, names: &Names, bin_dir: &Path) -> Result<(), Box<dyn Error>>;

    /// Examines this node.
    fn examine(&self, node: &doctor::Node) -> Vec<doctor::Finding>;
}

/// What to do with the objects that Weave Net left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeftoverAction {
    List,
    Remove,
}

/// The agent's directories, and the names of its devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResetPaths {
    /// The state that survives a reboot.
    pub data_dir: PathBuf,
    /// The sockets.
    pub run_dir: PathBuf,
    /// The names of the bridge and its ports.
    pub names: &'static Names,
}

/// One object that a reset removes.
#[derive(Debug)]
pub(crate) struct ResetItem {
    /// Its name for the user, such as `bridge weave`.
    pub what: String,
    /// What happened to it, or why it could not be removed. The reason is only printed.
    pub outcome: Result<ResetOutcome, Box<dyn Error + Send + Sync>>,
}

/// What happened to an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResetOutcome {
    /// It existed and was removed.
    Removed,
    /// It did not exist.
    Absent,
    /// It exists, and was only listed.
    Kept,
}

impl ResetItem {
    /// Removes a file, and names it by its path.
    pub(crate) fn remove_file(path: &Path) -> Self {
        Self::of_file(path.display().to_string(), std::fs::remove_file(path))
    }

    /// Returns the outcome of removing a file.
    pub(crate) fn of_file(what: impl Into<String>, result: io::Result<()>) -> Self {
        let outcome = match result {
            Ok(()) => Ok(ResetOutcome::Removed),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(ResetOutcome::Absent),
            Err(error) => Err(error.into()),
        };
        Self { what: what.into(), outcome }
    }
}
