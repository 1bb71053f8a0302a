//! Warns while the objects on which network policies depend cannot be read.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use weave_reporting::notes::{Notes, ProblemKind};

use super::Source;
use crate::api::{ApiError, ApiErrorKind};

/// The last error of each source that fails.
#[derive(Default)]
pub(super) struct FeedErrors(watch::Sender<BTreeMap<Source, ApiError>>);

impl FeedErrors {
    /// Notes the result of a source's last request.
    pub(super) fn set(&self, source: Source, error: Option<&ApiError>) {
        self.0.send_if_modified(|errors| match error {
            Some(error) => errors.insert(source, error.clone()).as_ref() != Some(error),
            None => errors.remove(&source).is_some(),
        });
    }

    /// Removes the errors of sources that are no longer read.
    pub(super) fn forget(&self, sources: &[Source]) {
        self.0.send_modify(|errors| errors.retain(|source, _| !sources.contains(source)));
    }

    /// Warns while a source fails: at once if it lacks a permission, otherwise after `grace`. Never returns.
    pub(super) async fn report(&self, notes: &Notes, grace: Duration) {
        let mut errors = self.0.subscribe();
        let mut failing_since = None;
        loop {
            let (forbidden, other): (Vec<_>, Vec<_>) = errors
                .borrow_and_update()
                .values()
                .cloned()
                .partition(|error| error.kind == ApiErrorKind::Forbidden);
            notes.set(ProblemKind::PolicyAccess, forbidden.first().map(stale_warning));

            let now = Instant::now();
            failing_since = if other.is_empty() { None } else { failing_since.or(Some(now)) };
            // The end of the grace period, while that lies ahead.
            let due = failing_since.map(|since| since + grace).filter(|due| now < *due);
            let overdue = if due.is_none() { other.first() } else { None };
            notes.set(ProblemKind::StalePolicies, overdue.map(stale_warning));

            tokio::select! {
                _ = errors.changed() => {}
                () = sleep_until(due.unwrap_or(now)), if due.is_some() => {}
            }
        }
    }
}

fn stale_warning(error: &ApiError) -> String {
    format!("network policies are not up to date: {error}")
}
