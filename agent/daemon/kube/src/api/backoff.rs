//! Delays requests to the API server after failures, and spreads those of many agents over time.

use std::time::Duration;

use tokio::time::Instant;
use weave_os::random::random_bytes;
use weave_proto::Backoff;

/// Delays after failures in a row. With jitter, an agent works again at most 38 s after the API server does.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// After so long without a failure, the delays start again at the shortest one.
const BACKOFF_LIFETIME: Duration = Duration::from_secs(120);

/// Exponential backoff with jitter.
#[derive(Debug)]
pub(crate) struct ApiBackoff {
    delays: Backoff,
    last_failure: Instant,
}

impl Default for ApiBackoff {
    fn default() -> Self {
        Self { delays: RETRY_DELAYS, last_failure: Instant::now() }
    }
}

impl ApiBackoff {
    /// Counts a failed request, and returns the delay before the next one.
    pub(super) fn record_failure(&mut self) -> Duration {
        if self.last_failure.elapsed() >= BACKOFF_LIFETIME {
            self.reset();
        }
        self.last_failure = Instant::now();
        let delay = self.delays.next_delay();
        // The jitter is a quarter of the delay in both directions.
        delay * 3 / 4 + random_delay(delay / 2)
    }

    pub(crate) const fn reset(&mut self) {
        self.delays = RETRY_DELAYS;
    }
}

/// Returns a random duration up to `max`. It spreads the requests of agents that notice an event at the same
/// time.
pub(crate) fn random_delay(max: Duration) -> Duration {
    max.mul_f64(f64::from(u32::from_ne_bytes(random_bytes())) / f64::from(u32::MAX))
}
