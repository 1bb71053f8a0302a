//! Decides how long a watcher waits after an error, and before its next list.

use std::time::Duration;

use super::LIST_TIMEOUT;
use crate::api::{ApiBackoff, ApiError, ApiErrorKind, random_delay};

/// After 410 Gone, which all agents receive at the same time, they list the objects within this interval.
const RELIST_JITTER: Duration = Duration::from_secs(5);
/// Limit of [`ListSpread`]. In an hour, API servers that send 1 GB/s serve all pods to all agents of the
/// largest cluster.
const MAX_LIST_SPREAD: Duration = Duration::from_secs(3600);

/// The time over which the agents spread their next lists.
///
/// The API server may forget a version after 75 s. If all agents list together, each list can take longer
/// than that, and is followed by 410 and the next list. So the spread doubles until a watch works.
#[derive(Debug, Default)]
struct ListSpread {
    /// How long the last list has taken so far. Zero once its watch works.
    last_list: Duration,
    /// The upper limit of the random delay before the next list.
    window: Duration,
}

impl ListSpread {
    /// Notes that the API server has forgotten the version of a list or a watch.
    fn on_gone(&mut self) {
        let last_list = std::mem::take(&mut self.last_list);
        if last_list >= LIST_TIMEOUT {
            self.window = (self.window.max(last_list) * 2).min(MAX_LIST_SPREAD);
        }
    }
}

/// Decides how long a watcher waits after an error.
#[derive(Default)]
pub(super) struct Retries {
    backoff: ApiBackoff,
    spread: ListSpread,
    /// Whether the last error was 410 Gone.
    was_gone: bool,
}

impl Retries {
    /// Returns a random time to add to the delay before a list.
    pub(super) fn added_list_delay(&self) -> Duration {
        random_delay(self.spread.window)
    }

    /// Notes how long the present list has taken so far.
    pub(super) const fn on_list_progress(&mut self, elapsed: Duration) {
        self.spread.last_list = elapsed;
    }

    /// Notes that the watch works, so that the next error has the shortest delay.
    pub(super) fn on_change(&mut self) {
        self.backoff = ApiBackoff::default();
        self.spread = ListSpread::default();
    }

    /// Notes an error, and returns the delay before the next request.
    pub(super) fn on_error(&mut self, error: &ApiError) -> Duration {
        let is_gone = error.kind == ApiErrorKind::Gone;
        // After an outage, 410 shows that the API server responds again. If it is repeated, the delay grows.
        if is_gone && !self.was_gone {
            self.backoff.reset();
        }
        self.was_gone = is_gone;
        let mut delay = error.retry_delay(&mut self.backoff);
        if is_gone {
            self.spread.on_gone();
            delay += random_delay(RELIST_JITTER);
        }
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spread_doubles_only_after_slow_lists_that_were_in_vain() {
        let mut spread = ListSpread::default();
        let spreads = [1, 150, 90, 0, 2000].map(|seconds| {
            spread.last_list = Duration::from_secs(seconds);
            spread.on_gone();
            spread.window.as_secs()
        });
        assert_eq!(spreads, [0, 300, 600, 600, 3600]);
    }
}
