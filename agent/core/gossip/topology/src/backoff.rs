//! The delay before a peer is dialled again.

use std::time::Duration;

use rand::Rng;

/// The first delay. An agent restarts in about this time.
pub(crate) const MIN_DELAY: Duration = Duration::from_millis(500);
/// The longest delay. A repaired node is linked within half a minute. A thousand missing ones cost about
/// thirty handshakes per second.
pub(crate) const MAX_DELAY: Duration = Duration::from_secs(30);
const DELAYS: weave_proto::Backoff = weave_proto::Backoff::new(MIN_DELAY, MAX_DELAY);
/// Each delay varies by up to this fraction. So peers that lost each other together do not all dial together.
const JITTER: f64 = 0.25;

/// Doubles the delay with each failure, from [`MIN_DELAY`] to [`MAX_DELAY`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Backoff(weave_proto::Backoff);

impl Default for Backoff {
    fn default() -> Self {
        Self(DELAYS)
    }
}

impl Backoff {
    /// Counts a failure and returns the delay after it.
    pub(crate) fn next(&mut self, rng: &mut impl Rng) -> Duration {
        with_jitter(self.0.next_delay(), rng)
    }

    /// Counts a failure that needs an operator, and returns the longest delay. Later failures have it too.
    pub(crate) fn next_max(&mut self, rng: &mut impl Rng) -> Duration {
        self.0 = weave_proto::Backoff::new(MAX_DELAY, MAX_DELAY);
        self.next(rng)
    }

    pub(crate) const fn reset(&mut self) {
        self.0 = DELAYS;
    }
}

/// Returns `delay`, up to 25 % shorter or longer.
pub(crate) fn with_jitter(delay: Duration, rng: &mut impl Rng) -> Duration {
    delay.mul_f64(rng.random_range(1.0 - JITTER..1.0 + JITTER))
}

#[cfg(test)]
mod tests;
