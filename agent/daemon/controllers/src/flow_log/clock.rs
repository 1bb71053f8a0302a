//! The flow log's steady clock. It begins at the time of day, and does not follow later steps of the wall
//! clock.

use std::sync::LazyLock;

use rustix::time::{ClockId, clock_gettime};
use weave_flow_log::{Clocks, Uptime};
use weave_os::time::unix_time_ms;

pub(super) const MS_PER_SECOND: u64 = 1000;
const NS_PER_MS: i64 = 1_000_000;

/// The years 2001 and 2096. The log needs room before its clock's start, and keeps seconds in 32 bits.
const MIN_WALL_MS: u64 = 1_000_000_000_000;
const MAX_WALL_MS: u64 = 4_000_000_000_000;

/// The steady clock's time at the node's boot.
static BOOTED_MS: LazyLock<u64> = LazyLock::new(|| wall_ms().saturating_sub(uptime_ms()));

/// Returns the steady time in seconds.
pub(super) fn now() -> u64 {
    now_ms() / MS_PER_SECOND
}

/// Returns the steady time in milliseconds.
pub(super) fn now_ms() -> u64 {
    *BOOTED_MS + uptime_ms()
}

/// Reads all clocks, for the log's file.
pub(super) fn read_all() -> Clocks {
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let uptime = Uptime { boot_id: boot_id.trim().to_owned(), seconds: uptime_ms() / MS_PER_SECOND };
    Clocks { steady: now(), wall: wall_ms() / MS_PER_SECOND, uptime }
}

fn wall_ms() -> u64 {
    unix_time_ms().clamp(MIN_WALL_MS, MAX_WALL_MS)
}

fn uptime_ms() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    time.tv_sec.unsigned_abs() * MS_PER_SECOND + u64::try_from(time.tv_nsec / NS_PER_MS).unwrap_or(0)
}
