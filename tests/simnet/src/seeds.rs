//! Chooses the seeds of simulations with random events.

use std::ops::Range;

/// Returns the first `count` seeds, or those that the variables `FIRST_SEED` and `SEEDS` ask for.
///
/// `make explore` finds each test that contains `in seeds(`, and runs it with new seeds.
///
/// # Panics
/// Panics if one of the variables is not a number.
pub fn seeds(count: u64) -> Range<u64> {
    let first = number("FIRST_SEED").unwrap_or(0);
    first..first + number("SEEDS").unwrap_or(count)
}

#[expect(clippy::disallowed_methods, reason = "the developer chooses the seeds")]
fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number")))
}
