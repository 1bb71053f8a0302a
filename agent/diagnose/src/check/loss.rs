//! Measures packet loss with a series of pings, without any I/O.
//!
//! A ping counts as lost only if an earlier and a later one are answered. So a late reply on a busy node is no
//! loss, and neither is a path that is still being set up.
//!
//! Small and large pings have separate series, because bit errors mostly hit large packets.
//!
//! The tests of a check can congest a slow uplink for a moment. A path that loses a ping of its first series is
//! therefore measured again after all tests, and only that result is reported.

use std::collections::BTreeSet;
use std::time::Duration;

use super::schedule::{REPLY_TIMEOUT, SECOND_SERIES_TIMEOUT};

/// The small pings of a path. Their first series reveals a loss of 5 % with a probability of 99.4 %, and both
/// ends of a path send it.
pub(super) const SMALL_PINGS: Pace =
    Pace { first_series: 100, second_series: 300, interval: Duration::from_millis(10), window: 16 };
/// The large pings of a path, which take at most 0.5 Mbit/s. The first series of both ends together reveal a
/// loss of 5 % with a probability of 98 %.
pub(super) const LARGE_PINGS: Pace =
    Pace { first_series: 40, second_series: 150, interval: Duration::from_millis(25), window: 4 };
/// The size of large pings on a path with jumbo frames, in bytes.
pub(super) const MAX_LARGE_SIZE: u32 = 1500;
/// The most paths that get a second series, so that these pings congest no uplink themselves.
pub(super) const MAX_SECOND_SERIES: usize = 4;

/// Replaces [`Pace::interval`] while the window is full.
const SLOW_INTERVAL: Duration = Duration::from_millis(100);

/// A path is lossy from this share of lost pings on, in percent.
const MIN_LOSS_PERCENT: u32 = 2;
/// Fewer lost pings can be chance, also in a series that a long round trip has cut short.
const MIN_LOST: u32 = 4;

/// How many pings of one size a path gets, and how fast.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    first_series: u16,
    second_series: u16,
    /// Time between two pings.
    interval: Duration,
    /// How far the pings may run ahead of the replies. This keeps them from filling the queue of a slow link, or
    /// of a stalled agent.
    window: u16,
}

impl Pace {
    pub(super) const fn first(self, size: u32) -> SeriesPlan {
        SeriesPlan { size, count: self.first_series, timeout: REPLY_TIMEOUT, pace: self }
    }

    pub(super) const fn second(self, size: u32) -> SeriesPlan {
        SeriesPlan { size, count: self.second_series, timeout: SECOND_SERIES_TIMEOUT, pace: self }
    }
}

/// A series sends pings of `size` bytes until its sample has `count` of them, or for `timeout`.
#[derive(Debug, Clone, Copy)]
pub(super) struct SeriesPlan {
    pub(super) size: u32,
    pub(super) count: u16,
    pub(super) timeout: Duration,
    pub(super) pace: Pace,
}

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
    pub(super) fn interval(&self, pace: Pace) -> Duration {
        let last_answered = self.answered.last().copied().unwrap_or(0);
        if self.last_sent - last_answered < pace.window { pace.interval } else { SLOW_INTERVAL }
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

/// The samples of one path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct PathLoss {
    pub(super) small: LossSample,
    pub(super) large: LossSample,
    /// The size of the large pings in bytes.
    pub(super) large_size: u32,
}

impl PathLoss {
    pub(super) const fn has_lost_pings(self) -> bool {
        self.small.lost > 0 || self.large.lost > 0
    }

    /// Returns the higher of the two shares of lost pings.
    pub(super) fn percent(self) -> u32 {
        self.small.percent().max(self.large.percent())
    }

    pub(super) const fn is_lossy(self) -> bool {
        self.small.is_lossy() || self.large.is_lossy()
    }

    /// Describes the loss of a lossy path. Names the size only if large pings fare clearly worse.
    pub(super) fn describe(self) -> String {
        let Self { small, large, large_size } = self;
        if large.is_lossy() && (!small.is_lossy() || large.percent() > 2 * small.percent()) {
            format!(
                "{} % of the pings of {large_size} bytes are lost ({} of {}), and {} % of the small ones",
                large.percent(),
                large.lost,
                large.pings,
                small.percent()
            )
        } else {
            format!("{} % of the pings are lost ({} of {})", small.percent(), small.lost, small.pings)
        }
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
        assert_eq!(series(40, [25]).interval(SMALL_PINGS), SMALL_PINGS.interval);
        assert_eq!(series(40, [24]).interval(SMALL_PINGS), SLOW_INTERVAL);
        assert_eq!(series(40, [36]).interval(LARGE_PINGS), SLOW_INTERVAL);
    }
}
