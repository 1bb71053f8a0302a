//! Measures packet loss with a series of pings, without any I/O.
//!
//! A ping counts as lost only if an earlier and a later one are answered. So a late reply on a busy node is no
//! loss, and neither is a path that is still being set up.
//!
//! The tests of a check can congest a slow uplink for a moment. A path that loses a ping of its first series is
//! therefore measured again after all tests, and only that result is reported.

use std::collections::BTreeSet;
use std::time::Duration;

/// The pings of a path's first series. They reveal a loss of 5 % with a probability of 99.4 %, and both ends of
/// a path send them.
pub(super) const FIRST_SERIES: u16 = 100;
/// The pings of the second series.
pub(super) const SECOND_SERIES: u16 = 300;
/// The most paths that get a second series, so that these pings congest no uplink themselves.
pub(super) const MAX_SECOND_SERIES: usize = 4;

/// Time between two pings.
const INTERVAL: Duration = Duration::from_millis(10);
/// Replaces [`INTERVAL`] while [`WINDOW`] pings await their replies.
const SLOW_INTERVAL: Duration = Duration::from_millis(100);
/// How far the pings may run ahead of the replies. This keeps them from filling the queue of a slow link, or of
/// a stalled agent.
const WINDOW: u16 = 16;

/// A path is lossy from this share of lost pings on, in percent.
const MIN_LOSS_PERCENT: u32 = 2;
/// Fewer lost pings can be chance, also in a series that a long round trip has cut short.
const MIN_LOST: u32 = 4;

/// The pings of one series so far. Their sequence numbers begin with 1.
#[derive(Debug, Default)]
pub(super) struct Series {
    last_sent: u16,
    answered: BTreeSet<u16>,
}

impl Series {
    /// Returns the sequence number of the next ping.
    pub(super) const fn next_ping(&mut self) -> u16 {
        self.last_sent = self.last_sent.saturating_add(1);
        self.last_sent
    }

    /// Records a reply. Ignores a duplicate, and a reply to a ping that was never sent.
    pub(super) fn handle_reply(&mut self, sequence: u16) {
        if (1..=self.last_sent).contains(&sequence) {
            self.answered.insert(sequence);
        }
    }

    /// Returns the time between the last ping and the next.
    pub(super) fn interval(&self) -> Duration {
        let last_answered = self.answered.last().copied().unwrap_or(0);
        if self.last_sent - last_answered < WINDOW { INTERVAL } else { SLOW_INTERVAL }
    }

    pub(super) fn sample(&self) -> LossSample {
        let (Some(&first), Some(&last)) = (self.answered.first(), self.answered.last()) else {
            return LossSample::default();
        };
        let pings = u32::from(last - first) + 1;
        LossSample { pings, lost: pings - u32::try_from(self.answered.len()).unwrap_or(pings) }
    }
}

/// The pings of a series from its first answered one to its last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LossSample {
    /// 0 if no ping was answered.
    pub(super) pings: u32,
    pub(super) lost: u32,
}

impl LossSample {
    /// Returns the share of lost pings, rounded to whole percent.
    pub(super) const fn percent(self) -> u32 {
        match (self.lost * 100 + self.pings / 2).checked_div(self.pings) {
            Some(percent) => percent,
            None => 0,
        }
    }

    pub(super) const fn is_lossy(self) -> bool {
        self.lost >= MIN_LOST && self.lost * 100 >= self.pings * MIN_LOSS_PERCENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(sent: u16, answered: impl IntoIterator<Item = u16>) -> Series {
        let mut series = Series { last_sent: sent, ..Series::default() };
        answered.into_iter().for_each(|sequence| series.handle_reply(sequence));
        series
    }

    #[test]
    fn only_pings_between_two_replies_count_as_lost() {
        assert_eq!(series(50, []).sample(), LossSample::default());
        assert_eq!(series(50, 11..=30).sample(), LossSample { pings: 20, lost: 0 });
        assert_eq!(series(50, [9, 5, 5, 0, 51]).sample(), LossSample { pings: 5, lost: 3 });
    }

    #[test]
    fn path_is_lossy_from_two_percent_on() {
        let is_lossy = |pings, lost| LossSample { pings, lost }.is_lossy();
        assert!(is_lossy(300, 6) && !is_lossy(300, 5));
        assert!(is_lossy(40, 4) && !is_lossy(40, 3));
    }

    #[test]
    fn pings_slow_down_while_replies_are_outstanding() {
        assert_eq!(series(40, [25]).interval(), INTERVAL);
        assert_eq!(series(40, [24]).interval(), SLOW_INTERVAL);
    }
}
