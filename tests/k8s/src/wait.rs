//! Waits for conditions that are expensive to check.

use std::time::Duration;

use anyhow::Result;
use weave_netns::wait::{self, deadline, pause};

/// Time between two checks. Each run of kubectl takes a tenth of a second of CPU time, which the cluster needs.
const POLL_INTERVAL: Duration = Duration::from_millis(700);

/// Like [`weave_netns::wait::eventually`], but checks less often.
pub fn eventually<T>(expected: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    wait::eventually(expected, || attempt().inspect_err(|_| pause(POLL_INTERVAL)))
}

/// Returns the option with which `kubectl wait` and its relatives wait until the deadline.
pub fn timeout_option() -> String {
    format!("--timeout={}s", deadline().as_secs())
}
