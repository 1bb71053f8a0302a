//! Limits the probes that a node sends to all its peers together, and its log lines about path changes.
//!
//! A [`ProbeRate`] says how often one path is probed, and which [`ProbeBudget`] pays for that.
//!
//! Each budget refills at its own rate. The interval between the probes of a path grows with the number of
//! paths that share its budget. So a budget is normally not used up, and the wait of each path is bounded by
//! the number of paths alone. If a budget is used up, the path that has waited longest is probed first.

use std::time::{Duration, Instant};

use weave_proto::TokenBucket;

use super::health::SuspectPolicy;
use super::schedule::{
    EXTRA_PROBE_LIMIT, LOG_LINE_LIMIT, MIN_RETRY_DELAY, ProbeBudget, ProbeRate, REGULAR_PERCENT,
    SIZE_PROBE_LIMIT,
};
use super::traffic::Traffic;

/// The number of probed paths per [`ProbeBudget`], indexed by its discriminant.
pub(crate) type PathCounts = [u32; ProbeBudget::ALL.len()];

#[derive(Debug)]
pub(crate) struct Budget {
    probes: [TokenBucket; ProbeBudget::ALL.len()],
    size_probe_bytes: TokenBucket,
    extra_probes: TokenBucket,
    log_lines: TokenBucket,
    paths: PathCounts,
}

impl Budget {
    pub(crate) fn new() -> Self {
        Self {
            probes: ProbeBudget::ALL.map(|budget| TokenBucket::new(budget.limit())),
            size_probe_bytes: TokenBucket::new(SIZE_PROBE_LIMIT),
            extra_probes: TokenBucket::new(EXTRA_PROBE_LIMIT),
            log_lines: TokenBucket::new(LOG_LINE_LIMIT),
            paths: PathCounts::default(),
        }
    }

    /// Forgets the paths of one peer.
    pub(crate) fn remove_paths(&mut self, counts: PathCounts) {
        for (all, removed) in self.paths.iter_mut().zip(counts) {
            *all = all.saturating_sub(removed);
        }
    }

    /// Adds a path, also to the `counts` of its peer. Returns the rate at which it is to be probed.
    pub(crate) fn add_path(&mut self, rate: ProbeRate, counts: &mut PathCounts) -> ProbeRate {
        // Idle paths with overdue replies share a small budget. With too many of them, each would be probed
        // more rarely than an unused path. Further ones get the rate of an unused path instead.
        let is_crowded =
            rate == ProbeRate::SuspectIdle && self.interval(rate) >= ProbeRate::StandbyIdle.interval();
        let rate = if is_crowded { ProbeRate::StandbyIdle } else { rate };
        let budget = rate.budget() as usize;
        self.paths[budget] += 1;
        counts[budget] += 1;
        rate
    }

    /// Returns the interval between two probes of a path, given the present number of paths. For example, 166
    /// paths that share 83 probes per second are each probed at most every 2 s.
    pub(crate) fn interval(&self, rate: ProbeRate) -> Duration {
        let interval = rate.interval();
        let budget = rate.budget();
        if !rate.is_stretched() {
            return interval;
        }
        let regular = budget.limit().per_second * REGULAR_PERCENT / 100;
        interval.max(Duration::from_secs(1) * self.paths[budget as usize] / regular)
    }

    /// Returns when a path with this traffic becomes suspect, and how often it is probed then.
    pub(super) fn suspect_policy(&self, traffic: &Traffic, now: Instant) -> SuspectPolicy {
        let rate = if traffic.has_any(now) { ProbeRate::Revalidate } else { ProbeRate::SuspectIdle };
        SuspectPolicy { max_reply_wait: traffic.max_reply_wait(now), probe_interval: self.interval(rate) }
    }

    /// Pays for one small probe. If the budget is used up, the error says when to try again.
    pub(crate) fn take_probe(&mut self, rate: ProbeRate, now: Instant) -> Result<(), Instant> {
        self.probes[rate.budget() as usize].take(1, now).map_err(|wait| retry_at(wait, now))
    }

    /// Pays for a probe of `len` bytes that tests the path MTU. If the budget is used up, the error says when
    /// to try again.
    pub(crate) fn take_size_probe(&mut self, len: u32, now: Instant) -> Result<(), Instant> {
        // The bucket never holds more than its burst, so a higher cost could never be paid.
        let cost = len.min(SIZE_PROBE_LIMIT.burst);
        self.size_probe_bytes.take(cost, now).map_err(|wait| retry_at(wait, now))
    }

    /// Pays for an extra probe that measures loss. Returns false if the budget is used up.
    pub(crate) fn take_extra_probe(&mut self, now: Instant) -> bool {
        self.extra_probes.take(1, now).is_ok()
    }

    /// Pays for a log line about a path change. Returns false if there have been too many.
    pub(crate) fn take_log_line(&mut self, now: Instant) -> bool {
        self.log_lines.take(1, now).is_ok()
    }
}

fn retry_at(wait: Duration, now: Instant) -> Instant {
    now + wait.max(MIN_RETRY_DELAY)
}
