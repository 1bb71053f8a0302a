//! Decides when a message without a response is sent again.

use std::time::{Duration, Instant};

/// The interval is the time since the first attempt, divided by this. So each is a quarter longer than the
/// last.
const AGE_DIVISOR: u32 = 4;

/// The time between repetitions of a message. It grows within these bounds.
pub(crate) struct RetryInterval {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
}

impl RetryInterval {
    /// Returns true if a message must be sent again. `since` is the time of the first attempt.
    pub(crate) fn is_due(&self, since: Instant, last: Option<Instant>, now: Instant) -> bool {
        let interval = (now.saturating_duration_since(since) / AGE_DIVISOR).clamp(self.min, self.max);
        last.is_none_or(|last| now >= last + interval)
    }
}
