//! Combines the deadlines of timers that may not be running.

use std::time::Instant;

/// Returns the earlier of two deadlines, or `None` if neither is set.
pub(crate) fn earlier(one: Option<Instant>, other: Option<Instant>) -> Option<Instant> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        (deadline, None) | (None, deadline) => deadline,
    }
}
