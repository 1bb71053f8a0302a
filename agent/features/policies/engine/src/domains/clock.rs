//! The clock of resolutions: the seconds since the node has booted. Nobody can set it, and it runs on while the agent restarts.

use rustix::time::{ClockId, clock_gettime};
use weave_os::time::unix_time;

pub(super) fn uptime() -> u64 {
    clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs()
}

/// Returns the ID that distinguishes this boot from others.
///
/// It is empty if `/proc` hides it. All boots then look the same, which is harmless: the resolutions of an
/// earlier boot belong to pods that no longer exist.
pub(super) fn boot_id() -> String {
    std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned()
}

/// Returns when the node has booted, in seconds since 1970. That changes when the time of day is set.
pub(crate) fn boot_time() -> u64 {
    unix_time().saturating_sub(uptime())
}
