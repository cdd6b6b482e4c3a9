//! Conversions between Unix milliseconds and [RFC 3339](https://www.rfc-editor.org/rfc/rfc3339) timestamps.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the system time in milliseconds since the Unix epoch.
#[must_use]
pub fn now_ms() -> u64 {
    milliseconds(SystemTime::now())
}

/// Converts a time to milliseconds since the Unix epoch. Earlier times become 0.
#[must_use]
pub fn milliseconds(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Formats Unix milliseconds as RFC 3339 in UTC, for example `2026-11-23T08:15:41.000Z`. Values outside the calendar
/// range are formatted as plain numbers.
#[must_use]
pub fn rfc3339(time_ms: u64) -> String {
    match i64::try_from(time_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok()) {
        Some(timestamp) => format!("{timestamp:.3}"),
        None => time_ms.to_string(),
    }
}

/// Parses a time into Unix milliseconds. Accepts RFC 3339, a date and time without an offset (UTC, as in SQL), or Unix
/// seconds. Returns `None` for anything else.
#[must_use]
pub fn parse(text: &str) -> Option<u64> {
    let in_utc = || jiff::tz::Offset::UTC.to_timestamp(text.parse().ok()?).ok();
    let in_seconds = || jiff::Timestamp::from_second(text.parse().ok()?).ok();
    let time = text.parse().ok().or_else(in_utc).or_else(in_seconds)?;
    u64::try_from(time.as_millisecond()).ok()
}

/// Parses a duration such as `500ms`, `1.5s`, `1h 30m` or `30d`. A bare integer means seconds, and a day is 24 hours.
///
/// Accepts [jiff's friendly format](https://docs.rs/jiff/1/jiff/fmt/friendly/) and ISO 8601. Returns `None` for
/// invalid or negative durations, and for months and years, which have no fixed length.
#[must_use]
pub fn parse_duration(text: &str) -> Option<Duration> {
    let span = match text.parse::<i64>() {
        Ok(seconds) => jiff::Span::new().try_seconds(seconds),
        // jiff would read a time of day such as `10:00:00` as ten hours.
        Err(_) if text.contains(':') => return None,
        Err(_) => text.parse(),
    };
    span.ok()?.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations() {
        for (text, ms) in [
            ("0", 0),
            ("0s", 0),
            ("250ms", 250),
            ("5", 5_000),
            ("1.5s", 1_500),
            ("2m", 120_000),
            ("15min", 900_000),
            ("1h 30m", 5_400_000),
            ("PT2S", 2_000),
            ("30d", 2_592_000_000),
            ("1w", 604_800_000),
        ] {
            assert_eq!(parse_duration(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "s", "-1", "-1s", "1s ago", "1mo", "1y", "2000-02-29", "10:00:00", "99999999999999999999s"] {
            assert_eq!(parse_duration(text), None, "{text:?}");
        }
    }

    #[test]
    fn formats_and_parses_timestamps() {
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
