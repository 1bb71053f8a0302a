//! Paces the attempts to join the cluster, and reports a long wait at the Node.

use std::time::{Duration, Instant};

use crate::Cluster;

/// Mean delay before the steps begin again after a wait for other agents.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The delay grows by the duration of the wait divided by this.
const RETRY_GROWTH_DIVISOR: u32 = 4;
/// The delay grows to this while the agent waits for the operator.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// A longer wait is reported at the Node. Agents of a new cluster wait for each other for less time.
const REPORT_AFTER: Duration = Duration::from_secs(15);

/// Reports at the Node what the agent waits for, if the wait is long.
#[derive(Default)]
pub(super) struct WaitReporter {
    waiting_since: Option<Instant>,
    /// The reason that the Node shows.
    last_report: Option<String>,
}

impl WaitReporter {
    /// Reports a new reason after [`REPORT_AFTER`]. After a failure, waits for that time again.
    pub(super) async fn report(&mut self, cluster: &Cluster, reason: &str) {
        let since = *self.waiting_since.get_or_insert_with(Instant::now);
        let is_reachable = cluster.nodes.borrow().current().is_some();
        let is_shown = self.last_report.as_deref() == Some(reason);
        if !is_reachable || is_shown || since.elapsed() < REPORT_AFTER {
            return;
        }
        match cluster.report_waiting(reason).await {
            Ok(()) => self.last_report = Some(reason.to_owned()),
            Err(error) => {
                tracing::debug!(%error, "cannot report at the Node what the agent waits for");
                self.waiting_since = None;
            }
        }
    }
}

/// Returns the mean delay before the next attempt. It grows once the wait is too long for that of a new
/// cluster.
pub(super) fn retry_interval(waited: Duration) -> Duration {
    (waited.saturating_sub(REPORT_AFTER) / RETRY_GROWTH_DIVISOR).clamp(RETRY_INTERVAL, MAX_RETRY_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::universe::FOUNDER_WAIT;

    #[test]
    fn attempts_are_quick_at_first_and_rare_later() {
        assert_eq!(retry_interval(FOUNDER_WAIT), RETRY_INTERVAL);
        assert_eq!(retry_interval(Duration::from_secs(180)), MAX_RETRY_INTERVAL);
    }
}
