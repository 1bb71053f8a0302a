//! The flow log's steady clock. It begins at the time of day, and does not follow later steps of the wall
//! clock.

use std::sync::LazyLock;

use rustix::time::{ClockId, clock_gettime};
use weave_flow_log::{Clocks, Uptime};
use weave_os::time::unix_time_ms;

pub(super) const MS_PER_SECOND: u64 = 1000;
const NS_PER_MS: u64 = 1_000_000;

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// The earliest wall time, in 2001. Even on a node that starts in 1970, older flows must have positive times.
const MIN_WALL_MS: u64 = 1_000_000_000_000;
/// The latest wall time, in 2096. The log keeps seconds in 32 bits.
const MAX_WALL_MS: u64 = 4_000_000_000_000;

/// The steady clock's time at the node's boot.
static BOOTED_MS: LazyLock<u64> = LazyLock::new(|| wall_ms().saturating_sub(uptime_ms()));

/// The kernel's ID of this boot. It is empty if it is unreadable, and the log then cannot detect reboots.
static BOOT_ID: LazyLock<String> = LazyLock::new(read_boot_id);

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
    let uptime = Uptime { boot_id: BOOT_ID.clone(), seconds: uptime_ms() / MS_PER_SECOND };
    Clocks { steady: now(), wall: wall_ms() / MS_PER_SECOND, uptime }
}

fn read_boot_id() -> String {
    match std::fs::read_to_string(BOOT_ID_PATH) {
        Ok(text) => text.trim().to_owned(),
        Err(error) => {
            tracing::warn!(file = BOOT_ID_PATH, %error, "cannot read the boot ID for the flow log");
            String::new()
        }
    }
}

fn wall_ms() -> u64 {
    unix_time_ms().clamp(MIN_WALL_MS, MAX_WALL_MS)
}

fn uptime_ms() -> u64 {
    let time = clock_gettime(ClockId::Boottime);
    // The time since the boot is never negative.
    time.tv_sec.unsigned_abs() * MS_PER_SECOND + time.tv_nsec.unsigned_abs() / NS_PER_MS
}
