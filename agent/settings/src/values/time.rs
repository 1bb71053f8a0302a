//! Parses durations and points in time.

use std::ops::RangeInclusive;

use jiff::tz::Offset;
use jiff::{Span, SpanRelativeTo, Timestamp, civil};
use weave_os::text::trim;

/// Why a text is not a duration or a point in time.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    #[error("write a number of seconds, or a duration such as 10m, 1h30m or 2d")]
    Duration,
    #[error("write whole seconds")]
    Fraction,
    #[error("write a duration from {} to {} seconds", .0.start(), .0.end())]
    OutOfRange(RangeInclusive<u32>),
    #[error(
        "write a duration such as 10m or 1h30m, or a time such as 2026-12-31, \"2026-12-31 14:00\" (both in UTC) \
         or 2026-12-31T14:00+01:00"
    )]
    DurationOrDate,
    #[error("{} UTC is in the future: for another time zone, add its offset, such as +01:00", .0.strftime("%F %T"))]
    Future(Timestamp),
}

/// Parses a duration such as `90`, `10min` or `1h30m`, and returns its seconds. A day has 24 hours.
pub fn parse_seconds(text: &str) -> Result<u64, TimeError> {
    let text = trim(text).to_ascii_lowercase();
    if let Ok(seconds) = text.parse() {
        return Ok(seconds);
    }
    // jiff reads `14:30:00` as a duration, but it looks like a time of day.
    if text.contains(':') {
        return Err(TimeError::Duration);
    }

    let span: Span = text.parse().map_err(|_| TimeError::Duration)?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).map_err(|_| TimeError::Duration)?;
    if duration.subsec_nanos() != 0 {
        return Err(TimeError::Fraction);
    }
    duration.as_secs().try_into().map_err(|_| TimeError::Duration)
}

/// Parses a duration as [`parse_seconds`] does, and refuses one outside `limits`.
pub fn parse_seconds_in(text: &str, limits: RangeInclusive<u32>) -> Result<u32, TimeError> {
    match u32::try_from(parse_seconds(text)?) {
        Ok(seconds) if limits.contains(&seconds) => Ok(seconds),
        Ok(_) | Err(_) => Err(TimeError::OutOfRange(limits)),
    }
}

/// The beginning of a period that ends now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Since {
    pub seconds_ago: u64,
    /// Whether it was written as a date without a time zone.
    pub assumes_utc: bool,
}

impl Since {
    /// Parses a duration with a unit, or a date. A date is in UTC unless it has an offset, like all
    /// times that weave prints. `now` is in seconds since 1970.
    pub fn parse(text: &str, now: u64) -> Result<Self, TimeError> {
        let text = trim(text).to_ascii_lowercase();
        // A number alone could be seconds, a year or a time of Unix.
        if text.parse::<u64>().is_ok() {
            return Err(TimeError::DurationOrDate);
        }
        if let Ok(seconds_ago) = parse_seconds(text.trim_end_matches(" ago")) {
            return Ok(Self { seconds_ago, assumes_utc: false });
        }

        let Date { time, assumes_utc } = parse_date(&text).ok_or(TimeError::DurationOrDate)?;
        // A date before 1970 counts as 1970.
        let start = time.as_second().max(0).unsigned_abs();
        let elapsed = now.checked_sub(start).ok_or(TimeError::Future(time))?;
        // A period that begins in the present second includes that second.
        Ok(Self { seconds_ago: elapsed.max(1), assumes_utc })
    }
}

struct Date {
    time: Timestamp,
    /// Whether the text lacks a time zone.
    assumes_utc: bool,
}

/// Parses a date in lower case. `None` if it has none of the forms that [`TimeError::DurationOrDate`] lists.
fn parse_date(text: &str) -> Option<Date> {
    // weave prints dates with slashes, and other programs put a blank before the offset. jiff takes neither.
    let text = text.replacen('/', "-", 2).replace(" +", "+").replace(" -", "-");
    if let Ok(time) = text.parse() {
        return Some(Date { time, assumes_utc: false });
    }
    // jiff would ignore the name of a time zone in brackets.
    if text.contains('[') {
        return None;
    }
    let time: civil::DateTime = text.trim_end_matches(" utc").parse().ok()?;
    Some(Date { time: Offset::UTC.to_timestamp(time).ok()?, assumes_utc: !text.ends_with(" utc") })
}
