//! Reads and shows the time of day.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;

/// Returns the seconds since 1970, or 0 if the clock is set to an earlier time.
pub fn unix_time() -> u64 {
    since_epoch().as_secs()
}

/// Like [`unix_time`], in milliseconds.
pub fn unix_time_ms() -> u64 {
    since_epoch().as_millis().try_into().unwrap_or(u64::MAX)
}

fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO)
}

/// Formats seconds since 1970 as date and time in UTC, as in Weave Net's log: `2026/11/21 08:32:28`.
///
/// Another peer can report any number. Times after [`Timestamp::MAX`], in the year 9999, are shown as that.
pub fn timestamp(unix_time: u64) -> String {
    let time = i64::try_from(unix_time).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    time.unwrap_or(Timestamp::MAX).strftime("%Y/%m/%d %H:%M:%S").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_in_utc() {
        assert_eq!(timestamp(0), "1970/01/01 00:00:00");
        assert_eq!(timestamp(1_735_689_599), "2024/12/31 23:59:59");
    }

    #[test]
    fn time_beyond_the_calendar_is_shown_as_its_end() {
        for seconds in [1 << 40, u64::MAX] {
            assert!(timestamp(seconds).starts_with("9999/12/"), "{}", timestamp(seconds));
        }
    }
}
