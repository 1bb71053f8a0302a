//! Waits for an agent that systemd is about to start.
//!
//! The package orders the units of Docker and podman after the agent's unit. It cannot do that for units that
//! the operator has written, or for the Quadlets of podman before 5.2. At a boot, these may start first.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const UNIT: &str = "weave.service";

/// Limits the wait, because podman attaches no container to any other network meanwhile. The agent starts in
/// about a second, once the node's network is online.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until systemd has no job for the unit. A start job is queued when the boot begins, and ends when the
/// agent is ready or has failed. So this returns at once if the agent is stopped.
pub(super) fn wait_for_start() {
    let began = Instant::now();
    while has_job() && began.elapsed() < START_TIMEOUT {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns false on a node without systemd.
fn has_job() -> bool {
    let mut systemctl = Command::new("systemctl");
    systemctl.args(["show", "--property=Job", "--value", UNIT]).stdin(Stdio::null());
    // The value is the job's number, or empty.
    systemctl.output().is_ok_and(|output| output.stdout.first().is_some_and(u8::is_ascii_digit))
}
