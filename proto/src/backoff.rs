//! The delay before the next attempt, for all parts of the agent.

use std::time::Duration;

/// Keeps the factor from overflowing. It takes even a millisecond to more than a minute.
const MAX_DOUBLINGS: u32 = 16;

/// Doubles a delay with each failure. Callers add jitter if many nodes can fail at the same time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// Creates delays that grow from `min` to `max`.
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, failures: 0 }
    }

    /// Counts a failure and returns the delay after it.
    pub fn next_delay(&mut self) -> Duration {
        let doubled = self.min.saturating_mul(1 << self.failures.min(MAX_DOUBLINGS));
        self.failures = self.failures.saturating_add(1);
        doubled.min(self.max)
    }

    /// Starts again with the shortest delay.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}
