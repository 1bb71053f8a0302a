//! The delay before the next attempt, for all modules of the agent.

use std::time::Duration;

use rand::Rng;

/// The first delay. An agent restarts in about this time.
pub(crate) const MIN_DELAY: Duration = Duration::from_millis(500);
/// The longest delay. A repaired node is linked within half a minute. A thousand missing ones cost about thirty handshakes
/// per second.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(30);
/// Each delay varies by up to this fraction. So peers that lost each other together do not all dial together.
const JITTER: f64 = 0.25;

/// Doubles the delay with each failure. The default limits are those for dialling peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    failures: u32,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new(MIN_DELAY, MAX_DELAY)
    }
}

impl Backoff {
    /// Creates delays that grow from `min` to `max`.
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, failures: 0 }
    }

    /// Counts a failure and returns the delay after it, up to 25 % shorter or longer.
    pub(crate) fn next(&mut self, rng: &mut impl Rng) -> Duration {
        with_jitter(self.next_exact(), rng)
    }

    /// Counts a failure and returns the delay after it, without jitter.
    pub fn next_exact(&mut self) -> Duration {
        let doubled = self.min.saturating_mul(1 << self.failures.min(16));
        self.failures = self.failures.saturating_add(1);
        doubled.min(self.max)
    }

    /// Counts a failure that needs an operator, and returns the longest delay. Later failures have it too.
    pub(crate) fn next_max(&mut self, rng: &mut impl Rng) -> Duration {
        self.failures = self.failures.saturating_add(16);
        with_jitter(self.max, rng)
    }

    /// Starts again with the shortest delay.
    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns `delay`, up to 25 % shorter or longer.
pub(crate) fn with_jitter(delay: Duration, rng: &mut impl Rng) -> Duration {
    delay.mul_f64(rng.random_range(1.0 - JITTER..1.0 + JITTER))
}

#[cfg(test)]
mod tests;
