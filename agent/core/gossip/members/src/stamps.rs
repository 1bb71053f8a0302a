//! Numbers the changes of a member list.
//!
//! A *stamp* is a number and a *writer*: one run of an admin node's agent. Each list has the highest number
//! that it has seen of each writer.

use weave_proto::peer::members::{MAX_WRITERS, SeenStamps, Stamp};

/// The start of 2026. Counted from there, a stamp's number takes four bytes until 2034, and eight afterwards.
pub(crate) const STAMP_CLOCK_START: u64 = 1_767_225_600;
/// The clock must count faster than changes do. A command takes about three stamps.
const STAMPS_PER_SECOND: u64 = 16;

/// Returns a stamp above all seen ones, and adds it to them.
///
/// A new writer starts at the time `now`, above the changes that a restored node has lost. A known writer
/// only counts on: the snapshot of a running machine repeats it, and a jump would claim that it has seen
/// those changes.
pub(crate) fn next_stamp(seen: &mut SeenStamps, writer: u64, now: u64) -> Stamp {
    let by_clock = now.saturating_sub(STAMP_CLOCK_START).saturating_mul(STAMPS_PER_SECOND);
    let lowest = if seen.writers.contains_key(&writer) { 0 } else { by_clock };
    let number = seen.latest().number.saturating_add(1).max(lowest);
    seen.writers.insert(writer, number);
    Stamp { number, writer }
}

/// Replaces the oldest writers with the floor, below which all stamps count as seen, until [`MAX_WRITERS`]
/// are left.
pub(crate) fn limit_writers(seen: &mut SeenStamps) {
    while seen.writers.len() > MAX_WRITERS
        && let Some(&lowest) = seen.writers.values().min()
    {
        seen.floor = lowest;
        seen.writers.retain(|_, number| *number > lowest);
    }
}
