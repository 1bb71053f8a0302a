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
    /// Notes the result of a source's last request: its error, or `None` after a success.
    pub(super) fn set(&self, source: Source, error: Option<&ApiError>) {
        self.0.send_if_modified(|errors| match error {
            Some(error) => {
                let previous = errors.insert(source, error.clone());
                previous.as_ref() != Some(error)
            }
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
        // When the present outage begins to cause a warning. `None` without an outage.
        let mut grace_end: Option<Instant> = None;
        loop {
            let current = errors.borrow_and_update().clone();
            let forbidden = current.values().find(|error| error.kind == ApiErrorKind::Forbidden);
            notes.set(ProblemKind::PolicyAccess, forbidden.map(stale_warning));

            let outage = current.values().find(|error| error.kind != ApiErrorKind::Forbidden);
            let now = Instant::now();
            grace_end = if outage.is_some() { grace_end.or(Some(now + grace)) } else { None };
            let grace_left = grace_end.map_or(Duration::ZERO, |end| end.saturating_duration_since(now));
            let warning = if grace_left.is_zero() { outage.map(stale_warning) } else { None };
            notes.set(ProblemKind::StalePolicies, warning);

            tokio::select! {
                // This cannot fail, because `self` has the sender.
                _ = errors.changed() => {}
                () = sleep_until(now + grace_left), if !grace_left.is_zero() => {}
            }
        }
    }
}

fn stale_warning(error: &ApiError) -> String {
    format!("network policies are not up to date: {error}")
}
