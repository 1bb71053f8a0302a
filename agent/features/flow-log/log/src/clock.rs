//! Converts the log's times between clocks, and formats periods.
//!
//! A running log uses a *steady* clock, which begins at the time of day and never steps. Its times are moved
//! to the wall clock for the file and for answers. The kernel's uptime measures how long the agent was
//! stopped.

use serde::{Deserialize, Serialize};

pub(crate) const MINUTE: u64 = 60;
pub(crate) const HOUR: u64 = 60 * MINUTE;
pub(crate) const DAY: u64 = 24 * HOUR;
/// The units of periods and their seconds, the largest first.
const UNITS: [(char, u64); 4] = [('d', DAY), ('h', HOUR), ('m', MINUTE), ('s', 1)];
/// Clocks that differ by up to this many seconds count as equal, because each reading is rounded.
const MAX_ROUNDING: u64 = 2;

/// The readings of a node's clocks at one moment, in seconds.
#[derive(Debug, Clone)]
pub struct Clocks {
    /// The clock of the running log.
    pub steady: u64,
    /// The time of day.
    pub wall: u64,
    /// The kernel's clock.
    pub uptime: Uptime,
}

/// The time since a certain boot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Uptime {
    /// The kernel's random ID of the boot.
    pub boot_id: String,
    /// Includes the time in which the machine was suspended.
    pub seconds: u64,
}

/// Converts the times of one clock to another.
#[derive(Debug, Clone, Copy)]
pub struct ClockShift {
    /// How far the target clock is ahead. Negative if it is behind.
    seconds: i64,
}

impl ClockShift {
    /// Returns the shift between two clocks, from their readings at the same moment.
    pub(crate) const fn between(from: u64, to: u64) -> Self {
        if from.abs_diff(to) <= MAX_ROUNDING {
            return Self { seconds: 0 };
        }
        Self { seconds: to.wrapping_sub(from).cast_signed() }
    }

    /// Converts seconds. The result is never 0, which stands for no time in a saved log.
    pub(crate) fn apply(self, time: u64) -> u64 {
        time.saturating_add_signed(self.seconds).max(1)
    }

    /// Converts milliseconds.
    pub const fn apply_ms(self, time_ms: u64) -> u64 {
        time_ms.saturating_add_signed(self.seconds.saturating_mul(1000))
    }
}

/// Formats seconds in the largest unit of which there are at least two, such as `90s` or `5h`. Rounds down.
pub fn period(seconds: u64) -> String {
    let (unit, length) = UNITS.into_iter().find(|(_, length)| seconds >= 2 * length).unwrap_or(('s', 1));
    format!("{}{unit}", seconds / length)
}
