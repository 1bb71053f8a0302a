//! Reads and shows the time of day.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::Timestamp;

/// Returns the seconds since 1970.
pub fn unix_time() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// Returns the milliseconds since 1970.
pub fn unix_time_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis().try_into().unwrap_or(u64::MAX))
}

/// Returns seconds since 1970 as date and time in UTC, as in Weave Net's log: `2026/11/21 08:32:28`. Later times than the
/// year 9999, which another peer can report, are shown as its end.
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
