//! Varies the intervals between probes, so that the probes to many peers do not coincide.
//!
//! The variation is a hash of a probe's nonce. So it needs no random numbers, and the time of the next probe
//! stays the same however often it is computed.

use std::time::Duration;

/// 2^64 divided by the golden ratio, the factor of Fibonacci hashing.
const FIBONACCI_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// The number of different lengths that an interval can get.
const STEPS: u32 = 32;

/// Returns `interval`, shortened by up to an eighth.
pub(super) fn shorten(interval: Duration, nonce: u64) -> Duration {
    let whole = 8 * STEPS;
    interval * (whole - step(nonce)) / whole
}

/// Returns `interval`, shortened or lengthened by up to a quarter.
pub(super) fn spread(interval: Duration, nonce: u64) -> Duration {
    let whole = 2 * STEPS;
    let shortest = whole - STEPS / 2;
    interval * (shortest + step(nonce)) / whole
}

/// Returns a pseudorandom number below [`STEPS`]: the upper bits of a Fibonacci hash.
fn step(nonce: u64) -> u32 {
    let hash = nonce.wrapping_mul(FIBONACCI_FACTOR);
    (hash >> (u64::BITS - STEPS.ilog2())) as u32
}
