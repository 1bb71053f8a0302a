//! Schedules a costly job so that it cannot occupy a processor, however often it is requested.

use std::time::Duration;

use tokio::time::Instant;

/// The pause between two runs of a job.
#[derive(Clone, Copy)]
pub(super) struct Pause {
    pub(super) min: Duration,
    /// The pause is at least so many times as long as the processor time of the last run.
    pub(super) cost_factor: u32,
}

/// The time of a job's next run.
pub(super) struct PacedJob {
    pause: Pause,
    paused_until: Instant,
    due: Option<Instant>,
}

impl PacedJob {
    /// Creates a job that first runs after `delay`, unless it is requested earlier.
    pub(super) fn new(pause: Pause, delay: Duration, now: Instant) -> Self {
        Self { pause, paused_until: now, due: Some(now + delay) }
    }

    /// Returns the time of the next run. `None` if none is requested.
    pub(super) const fn due(&self) -> Option<Instant> {
        self.due
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.due.is_some_and(|due| due <= now)
    }

    /// Makes the job due as soon as its pause has ended.
    pub(super) fn request(&mut self, now: Instant) {
        self.due = Some(self.paused_until.max(now));
    }

    /// Ends a run that has taken `cost` of processor time. Without a request, the job runs again at `next_run`.
    pub(super) fn finish(&mut self, cost: Duration, next_run: Option<Instant>, now: Instant) {
        self.paused_until = now + (cost * self.pause.cost_factor).max(self.pause.min);
        self.due = next_run;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_waits_longer_after_a_costly_run() {
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        let mut job = PacedJob::new(Pause { min: second, cost_factor: 9 }, Duration::ZERO, now);
        assert!(job.is_due(now));
        for (cost, pause) in [(Duration::ZERO, second), (second, 9 * second)] {
            job.finish(cost, None, now);
            assert_eq!(job.due(), None);
            job.request(now);
            assert_eq!(job.due(), Some(now + pause));
        }
    }
}
