//! Reads the node's boot id and the time since boot.

use rustix::time::{ClockId, clock_gettime};
use weave_proto::local::cni::BootTime;

use crate::log::warn;

const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

const NANOSECONDS_PER_SECOND: u64 = 1_000_000_000;

/// Returns the current time since boot, by which the agent orders the calls for an attachment.
///
/// If the boot id cannot be read, this warns and leaves the id empty, so that the call can go on. The agent
/// then cannot order this call against those that have an id: see [`BootTime::is_after`].
pub fn now() -> BootTime {
    let boot = match std::fs::read_to_string(BOOT_ID_FILE) {
        Ok(line) => line.trim().to_owned(),
        Err(error) => {
            warn(format_args!("cannot read {BOOT_ID_FILE}: {error}"));
            String::new()
        }
    };
    // This clock is never negative.
    let time = clock_gettime(ClockId::Boottime);
    let nanoseconds = time.tv_sec as u64 * NANOSECONDS_PER_SECOND + time.tv_nsec as u64;
    BootTime { boot, nanoseconds }
}
