//! Shortens the lists in warnings.

/// The most items that a warning names.
const MAX_NAMED: usize = 3;

/// Returns the first items, and the number of the others. `None` if there are no items.
pub(super) fn first_of(items: &[String]) -> Option<String> {
    let mut named: Vec<_> = items.iter().take(MAX_NAMED).cloned().collect();
    if items.len() > MAX_NAMED {
        named.push(format!("and {} more", items.len() - MAX_NAMED));
    }
    (!named.is_empty()).then(|| named.join("; "))
}
