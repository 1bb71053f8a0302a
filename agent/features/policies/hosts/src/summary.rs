//! Shortens the lists in warnings.

use weave_proto::text::abridged_with;

/// The most items that a warning names.
const MAX_NAMED: usize = 3;

/// Returns the first items, and the number of the others. `None` if there are no items.
pub(super) fn first_of(items: &[String]) -> Option<String> {
    if items.is_empty() { None } else { Some(abridged_with("; ", items, MAX_NAMED)) }
}
