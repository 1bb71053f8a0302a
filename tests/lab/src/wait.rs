//! Waiting for conditions. Only this module sleeps.
//!
//! Everything that should happen has the same generous [`deadline`], so a busy machine fails no test. A shorter limit is a
//! claim about the product's speed. Only a test whose name starts with `timed_` may make one, with [`within`] or
//! [`ensure_at_most`].
#![expect(clippy::disallowed_methods, reason = "the test runner and the developer set these variables")]

use std::fmt::Debug;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};

/// Long enough for the agent's slowest timers, for a cluster on a busy machine, and for the boot of an emulated one.
const DEFAULT_DEADLINE: Duration = Duration::from_secs(240);
/// Time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The longest time between two checks of [`eventually`]. Most checks start a program, which takes processor time from other
/// tests. So the interval grows to a tenth of the time that has passed.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long after its limit the last attempt of [`within`] may end. An attempt takes time, too.
const LAST_ATTEMPT: Duration = Duration::from_secs(1);

/// Returns how long a test waits for something that should happen. `WEAVE_TEST_DEADLINE` sets it in seconds, to see a failure sooner.
pub fn deadline() -> Duration {
    let value = std::env::var("WEAVE_TEST_DEADLINE").unwrap_or_default();
    if value.is_empty() {
        return DEFAULT_DEADLINE;
    }
    let seconds = value.parse().unwrap_or(0);
    assert!(seconds > 0, "WEAVE_TEST_DEADLINE={value} is not a positive number of seconds");
    Duration::from_secs(seconds)
}

/// Calls `attempt` until it succeeds, and returns its value.
///
/// # Errors
/// After the [`deadline`], returns an error with `expected` and the last attempt's error, which should say what it saw.
pub fn eventually<T>(expected: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    poll(POLL_INTERVAL, deadline(), expected, attempt)
}

/// Calls `observe` until its value satisfies `is_expected`, and returns that value. See [`eventually`].
pub fn until<T: Debug>(
    expected: &str,
    mut observe: impl FnMut() -> Result<T>,
    mut is_expected: impl FnMut(&T) -> bool,
) -> Result<T> {
    eventually(expected, || accept(observe()?, &mut is_expected))
}

/// Returns the value if it is the expected one, and otherwise an error that shows it.
pub(crate) fn accept<T: Debug>(seen: T, is_expected: impl FnOnce(&T) -> bool) -> Result<T> {
    ensure!(is_expected(&seen), "{seen:?}");
    Ok(seen)
}

/// Like [`eventually`], for something that the product promises to do within `limit`. Fails in a test that is not timed.
pub fn within<T>(limit: Duration, expected: &str, attempt: impl FnMut() -> Result<T>) -> Result<T> {
    require_timed_test(expected)?;
    let start = Instant::now();
    let value = poll(POLL_INTERVAL, limit, expected, attempt)?;
    // An attempt may block for longer than the limit.
    ensure_at_most(limit + LAST_ATTEMPT, expected, start.elapsed())?;
    Ok(value)
}

/// Checks that `what` took no longer than `limit`. Fails in a test that is not timed.
pub fn ensure_at_most(limit: Duration, what: &str, took: Duration) -> Result<()> {
    require_timed_test(what)?;
    ensure!(took <= limit, "{what} took {took:?}, and {limit:?} are allowed");
    Ok(())
}

/// Fails if nextest runs a test that is not timed. Other programs, such as the benchmarks, may always measure.
fn require_timed_test(what: &str) -> Result<()> {
    std::env::var("NEXTEST_TEST_NAME").map_or(Ok(()), |name| {
        ensure!(is_timed(&name), "only a test named `timed_` or `long_timed_` may limit a duration: {what}");
        Ok(())
    })
}

fn is_timed(test: &str) -> bool {
    test.split("::").any(|part| part.starts_with("timed_") || part.starts_with("long_timed_"))
}

/// Calls `attempt` until it succeeds or `timeout` has passed, with at least `min_interval` between two calls.
pub(crate) fn poll<T>(
    min_interval: Duration,
    timeout: Duration,
    expected: &str,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if start.elapsed() >= timeout => {
                return Err(anyhow!("last seen: {error:#}"))
                    .context(format!("expected within {timeout:?}: {expected}"));
            }
            Err(_) => pause((start.elapsed() / 10).clamp(min_interval, MAX_POLL_INTERVAL)),
        }
    }
}

/// Repeats `check` for a whole `period`, and returns its first error.
pub fn throughout(period: Duration, what: &str, mut check: impl FnMut() -> Result<()>) -> Result<()> {
    let start = Instant::now();
    loop {
        check().with_context(|| format!("after {:?} of {period:?}: {what}", start.elapsed()))?;
        if start.elapsed() >= period {
            return Ok(());
        }
        pause(POLL_INTERVAL);
    }
}

/// Sleeps. For pacing packets and for measurement periods only: to wait for a condition, use [`eventually`].
pub fn pause(period: Duration) {
    std::thread::sleep(period);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_wait_says_what_was_expected_and_last_seen() {
        let mut routes = 0;
        let error = poll(Duration::ZERO, Duration::from_millis(5), "no route is left", || {
            routes += 1;
            accept(routes, |routes| *routes == 0)
        });
        let expected = format!("expected within 5ms: no route is left: last seen: {routes}");
        assert_eq!(format!("{:#}", error.unwrap_err()), expected);
    }

    #[test]
    fn timed_success_after_the_limit_fails() {
        let slow = || {
            pause(LAST_ATTEMPT + POLL_INTERVAL);
            Ok(())
        };
        let error = within(Duration::ZERO, "the reply", slow).unwrap_err().to_string();
        assert!(error.starts_with("the reply took"), "{error}");
    }

    #[test]
    fn only_the_prefix_makes_a_test_timed() {
        assert!(is_timed("mesh::timed_link_fails") && is_timed("mesh::long_timed_link_fails::ipv6"));
        assert!(!is_timed("mesh::dial_has_timed_out"));
    }

    #[test]
    fn test_that_is_not_timed_cannot_limit_a_duration() {
        let is_named = std::env::var("NEXTEST_TEST_NAME").is_ok();
        assert_eq!(within(Duration::from_secs(1), "nothing", || Ok(())).is_err(), is_named);
        assert_eq!(ensure_at_most(Duration::from_secs(1), "nothing", Duration::ZERO).is_err(), is_named);
    }
}
