//! Prepares lists and names for messages to the operator.

use std::fmt::Display;

/// Joins the first `max` items with commas, and counts the others: `a, b, 3 more`.
///
/// The flow log stores such lists of policies, so another wording would split its flows.
pub fn abridged(items: impl IntoIterator<Item: Display>, max: usize) -> String {
    abridged_with(", ", items, max)
}

/// Like [`abridged`], with another separator.
pub fn abridged_with(separator: &str, items: impl IntoIterator<Item: Display>, max: usize) -> String {
    let mut items = items.into_iter().fuse();
    let mut shown: Vec<_> = items.by_ref().take(max).map(|item| item.to_string()).collect();
    let others = items.count();
    if others > 0 {
        shown.push(format!("{others} more"));
    }
    shown.join(separator)
}

/// Replaces line breaks and other control characters in a name that a user has chosen.
pub fn one_line(name: &str) -> String {
    name.replace(char::is_control, "?")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_items_beyond_the_limit_are_counted() {
        assert_eq!([0, 2, 3].map(|count| abridged(0..count, 2)), ["", "0, 1", "0, 1, 1 more"]);
    }
}
