//! The common tick of all periodic work.
//!
//! An idle agent spends more processor time on waking up than on its work. Timers that end at the same moment wake it once.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// The time between two ticks. Links need the shortest one: with 2 s for a reply, a dead link is noticed within 3 s.
pub const TICK: Duration = Duration::from_millis(900);

static FIRST_TICK: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the last tick up to `deadline`. A periodic timer needs an interval of at least [`TICK`], or this may be in the past.
pub fn align(deadline: Instant) -> Instant {
    let excess = deadline.saturating_duration_since(*FIRST_TICK).as_nanos() % TICK.as_nanos();
    deadline - Duration::from_nanos(excess as u64)
}

/// Sleeps until the last tick within `interval`, which must be at least [`TICK`].
pub fn sleep(interval: Duration) -> tokio::time::Sleep {
    tokio::time::sleep_until(align(tokio::time::Instant::now().into_std() + interval).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_between_two_ticks_move_to_the_earlier_one() {
        let tick = *FIRST_TICK + 7 * TICK;
        assert_eq!([tick, tick + TICK / 2, tick + TICK].map(align), [tick, tick, tick + TICK]);
    }
}
