//! Lets clients wait for an agent that restarts itself to apply the settings of its mesh.

use std::path::Path;
use std::time::Duration;

/// The file in the run directory that exists during such a restart.
pub const MARKER: &str = "restarting";

/// How long the marker counts, because a killed agent leaves it behind. A restart takes less than a second,
/// or a few on a busy node.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Repeats `attempt` for as long as it fails during a restart. Returns the last result.
pub fn retry<T, E>(run_dir: &Path, attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    retry_if(run_dir, Result::is_err, attempt)
}

/// Like [`retry`], where `has_failed` says which results are failures.
pub(crate) fn retry_if<T>(
    run_dir: &Path,
    has_failed: impl Fn(&T) -> bool,
    mut attempt: impl FnMut() -> T,
) -> T {
    loop {
        let was_restarting = is_restarting(run_dir);
        let result = attempt();
        if !has_failed(&result) || !(was_restarting || is_restarting(run_dir)) {
            return result;
        }
        std::thread::sleep(RETRY_INTERVAL);
    }
}

fn is_restarting(run_dir: &Path) -> bool {
    let written = run_dir.join(MARKER).metadata().and_then(|marker| marker.modified());
    written.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < RESTART_TIMEOUT))
}
