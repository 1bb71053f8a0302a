//! Decides in which rounds a quiet link may carry a summary.
//!
//! A *summary* is a hash of a replicated state. A link is *quiet* if it crosses a NAT, a firewall or the
//! internet, where idle traffic is kept low.
//!
//! Neighbours compare summaries every ten seconds, to find changes that were lost. That is most useful just
//! after a change. While nothing changes, summaries would be most of the traffic on a quiet link.

/// The number of rounds after a change in which all links take part.
const ROUNDS_AFTER_CHANGE: u32 = 3;
/// After these, quiet links take part once in so many rounds: every five minutes.
const ROUNDS_PER_QUIET_ROUND: u32 = 30;

/// The links that may carry a summary in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ComparedLinks {
    /// Every link in use.
    All,
    /// Only the links that are not quiet.
    ExceptQuiet,
}

/// Counts the rounds since a replicated state has changed.
#[derive(Debug, Default)]
pub struct ComparisonPace {
    summary: u64,
    unchanged_rounds: u32,
}

impl ComparisonPace {
    /// Begins a round in which the state has this hash. Returns the links that take part.
    pub const fn start_round(&mut self, summary: u64) -> ComparedLinks {
        if summary == self.summary {
            self.unchanged_rounds = self.unchanged_rounds.wrapping_add(1);
        } else {
            self.summary = summary;
            self.unchanged_rounds = 0;
        }

        let has_changed_recently = self.unchanged_rounds < ROUNDS_AFTER_CHANGE;
        if has_changed_recently || self.unchanged_rounds.is_multiple_of(ROUNDS_PER_QUIET_ROUND) {
            ComparedLinks::All
        } else {
            ComparedLinks::ExceptQuiet
        }
    }

    /// Notes that a neighbour has another state.
    pub const fn on_difference(&mut self) {
        self.unchanged_rounds = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::ComparedLinks::{All, ExceptQuiet};
    use super::*;

    #[test]
    fn quiet_links_compare_after_changes_and_differences_and_else_rarely() {
        let mut pace = ComparisonPace::default();
        assert_eq!((0..65).filter(|_| pace.start_round(7) == All).collect::<Vec<_>>(), [0, 1, 2, 30, 60]);
        pace.on_difference();
        assert_eq!([7, 7, 7, 8].map(|summary| pace.start_round(summary)), [All, All, ExceptQuiet, All]);
    }
}
