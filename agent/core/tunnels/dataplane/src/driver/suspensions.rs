//! Measures how long the machine was suspended. `Instant` stands still in that time, but the keys in memory grow older.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Two clocks cannot be read at the same moment, so a smaller difference between them means nothing.
const MIN_SUSPENSION: Duration = Duration::from_secs(1);

/// The total time of suspension that has been reported.
pub(super) struct Suspensions(Duration);

impl Suspensions {
    pub(super) fn new() -> Self {
        Self(total())
    }

    /// Returns how long the machine was suspended since the last call.
    pub(super) fn take(&mut self) -> Option<Duration> {
        self.advance_to(total())
    }

    fn advance_to(&mut self, total: Duration) -> Option<Duration> {
        let duration = total.checked_sub(self.0).filter(|&duration| duration >= MIN_SUSPENSION)?;
        self.0 = total;
        Some(duration)
    }
}

/// Returns how long the machine has been suspended since its boot. A pause between the two readings can only lower it.
fn total() -> Duration {
    // The conversion fails only for a negative time, and both clocks count up from zero.
    let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
    read(ClockId::Boottime).saturating_sub(read(ClockId::Monotonic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_suspension_is_reported_once_and_jitter_never() {
        let mut suspensions = Suspensions(Duration::from_secs(10));
        let reported =
            [10_001, 9_000, 70_000, 70_002].map(|ms| suspensions.advance_to(Duration::from_millis(ms)));
        assert_eq!(reported, [None, None, Some(Duration::from_secs(60)), None]);
    }
}
