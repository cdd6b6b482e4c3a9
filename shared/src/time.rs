//! Times in milliseconds since 1970, and as RFC 3339.

use std::time::{SystemTime, UNIX_EPOCH};

/// The time of this machine's clock, in milliseconds since 1970.
#[must_use]
pub fn now_ms() -> u64 {
    milliseconds(SystemTime::now())
}

/// A time in milliseconds since 1970; 0 for an earlier one.
#[must_use]
pub fn milliseconds(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Writes milliseconds since 1970 as RFC 3339 in UTC, for example `2026-11-23T08:15:41.000Z`. A time that is out of
/// range for a calendar is written as its number.
#[must_use]
pub fn rfc3339(time_ms: u64) -> String {
    match i64::try_from(time_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok()) {
        Some(timestamp) => format!("{timestamp:.3}"),
        None => time_ms.to_string(),
    }
}

/// Reads a time as milliseconds since 1970; `None` if it is not valid. It may be RFC 3339, a date and time without an
/// offset, which is UTC as in SQL, or seconds since 1970.
#[must_use]
pub fn parse(text: &str) -> Option<u64> {
    let in_utc =
        || Some(text.parse::<jiff::civil::DateTime>().ok()?.to_zoned(jiff::tz::TimeZone::UTC).ok()?.timestamp());
    let in_seconds = || jiff::Timestamp::from_second(text.parse().ok()?).ok();
    let time = text.parse().ok().or_else(in_utc).or_else(in_seconds)?;
    u64::try_from(time.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::{parse, rfc3339};

    #[test]
    fn known_moments() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(951_782_400_007), "2000-02-29T00:00:00.007Z");
        assert_eq!(rfc3339(u64::MAX), u64::MAX.to_string());
        assert_eq!(parse("2000-02-29T01:00:00.007+01:00"), Some(951_782_400_007));
        for text in ["2000-02-29T00:00:00", "2000-02-29 00:00", "2000-02-29", "951782400"] {
            assert_eq!(parse(text), Some(951_782_400_000), "{text}");
        }
        assert_eq!(parse("yesterday"), None);
    }
}
