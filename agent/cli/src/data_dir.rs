//! Finds the data directory of the running agent, which may have another `--data-dir` than a command.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use weave_store::Store;

use crate::client::AgentClient;
use crate::settings;

/// Returns the agent's data directory, if it is another one than `given`.
///
/// Returns `None` if no agent reports one, or if that path has no store here: an agent in a container may see
/// `given` at another path.
pub(crate) fn differing_from(agent: &AgentClient, given: &Path) -> Option<PathBuf> {
    let reported = reported_by(agent)?;
    let differs = Store::exists(&reported) && !is_same_directory(&reported, given);
    differs.then_some(reported)
}

/// Asks the agent for its `--data-dir`. The callers must also work with a stopped or broken agent, so
/// each failure gives `None`.
fn reported_by(agent: &AgentClient) -> Option<PathBuf> {
    let name = agent.status().ok()?.name;
    let mut answers = settings::ask(agent, vec![name]).ok()?;
    let options = answers.remove(&name)?.ok()?;
    let path = PathBuf::from(&options.get("data-dir")?.decision.chosen.value);
    // A relative path depends on the agent's working directory.
    path.is_absolute().then_some(path)
}

fn is_same_directory(first: &Path, second: &Path) -> bool {
    match (first.metadata(), second.metadata()) {
        (Ok(first), Ok(second)) => first.dev() == second.dev() && first.ino() == second.ino(),
        _ => false,
    }
}
