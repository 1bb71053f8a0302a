//! Measures how long a problem has lasted, so that a short one causes no warning.

use std::time::Duration;

use tokio::time::Instant;

/// The time for which a problem has existed without a break.
#[derive(Debug, Default)]
pub(super) struct Episode {
    /// `None` while there is no problem.
    since: Option<Instant>,
}

impl Episode {
    /// Notes whether the problem exists now. Returns true if it has lasted for `delay`.
    pub(super) fn update(&mut self, has_problem: bool, delay: Duration) -> bool {
        if !has_problem {
            self.since = None;
            return false;
        }
        self.since.get_or_insert_with(Instant::now).elapsed() >= delay
    }
}
