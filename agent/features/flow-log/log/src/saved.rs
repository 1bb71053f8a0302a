//! The log as it is written to the disk, and the conversion of its times between the clocks of two runs.
//!
//! The file has times of the wall clock. A running log uses the *steady* clock of [`Clocks`], which never
//! steps.

use serde::{Deserialize, Serialize};

use crate::clock::{ClockShift, Clocks, DAY, Uptime};
use crate::coverage::{Coverage, MAX_PAUSE};
use crate::history::History;
use crate::table::FlowTable;

/// Limits what the wall clock can claim about the length of a reboot, so that all times stay after 1970.
const MAX_DOWNTIME: u64 = 365 * DAY;

/// The log as it is written to the disk.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedLog {
    /// When the log was created. Like all times here, it is in seconds since 1970.
    pub(crate) started: u64,
    /// When the log was saved. A file without this time counts as very old.
    #[serde(default)]
    pub(crate) written: u64,
    pub(crate) flows: FlowTable<History>,
    /// `None` in a file of version 0.2.0.
    pub(crate) coverage: Option<Coverage>,
    /// The kernel's clock at `written`. `None` in a file of version 0.2.0.
    pub(crate) uptime: Option<Uptime>,
}

/// The time between the writing of a log and its reading.
struct Pause {
    seconds: u64,
    /// The kernel's counters do not survive a reboot.
    may_have_rebooted: bool,
}

impl SavedLog {
    /// Moves all times to the wall clock, before the log is written. Returns the shift.
    pub fn move_to_wall_clock(&mut self, clocks: &Clocks) -> ClockShift {
        self.uptime = Some(clocks.uptime.clone());
        let shift = ClockShift::between(clocks.steady, clocks.wall);
        self.shift(shift);
        shift
    }

    /// Moves all times to the steady clock, after the log is read, and notes a reboot as a loss. Returns the
    /// shift.
    pub fn move_to_steady_clock(&mut self, clocks: &Clocks) -> ClockShift {
        let pause = self.pause_until(clocks);
        let now_on_saved_clock = self.written.saturating_add(pause.seconds);
        let shift = ClockShift::between(now_on_saved_clock, clocks.steady);
        self.shift(shift);

        if pause.may_have_rebooted {
            let coverage = self.coverage.get_or_insert_with(|| Coverage::from_old_agent(self.written));
            coverage.note_reboot(self.written, clocks.steady);
        }
        shift
    }

    /// Measures the time since the log was written. Prefers the kernel's clock, because it never steps.
    fn pause_until(&self, now: &Clocks) -> Pause {
        let by_wall_clock = now.wall.saturating_sub(self.written).min(MAX_DOWNTIME);
        let Some(then) = &self.uptime else {
            // The file names no boot, so any long pause counts as a reboot.
            return Pause { seconds: by_wall_clock, may_have_rebooted: by_wall_clock > MAX_PAUSE };
        };

        if self.is_from_earlier_boot(now) {
            // The pause includes the whole present boot, whatever the wall clock says.
            Pause { seconds: by_wall_clock.max(now.uptime.seconds), may_have_rebooted: true }
        } else {
            Pause { seconds: now.uptime.seconds.saturating_sub(then.seconds), may_have_rebooted: false }
        }
    }

    /// Returns whether the node is known to have restarted since the log was written.
    pub fn is_from_earlier_boot(&self, clocks: &Clocks) -> bool {
        self.uptime.as_ref().is_some_and(|then| then.boot_id != clocks.uptime.boot_id)
    }

    fn shift(&mut self, shift: ClockShift) {
        self.started = shift.apply(self.started);
        self.written = shift.apply(self.written);
        for history in self.flows.values_mut() {
            history.shift(shift);
        }
        if let Some(coverage) = &mut self.coverage {
            coverage.shift(shift);
        }
    }
}
