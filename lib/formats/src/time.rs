//! Parsing of dates, timestamps, durations and time zones.

use std::sync::OnceLock;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::{TimeZone, TimeZoneDatabase};

/// Parses a Go duration such as `1h30m` or `-1.5s` into nanoseconds.
pub fn go_duration(text: &str) -> Option<i64> {
    let (negative, length) = match text.strip_prefix('-') {
        Some(length) if length.starts_with(['+', '-']) => return None,
        Some(length) => (true, length),
        None => (false, text),
    };
    let length: crate::duration::Duration = length.parse().ok()?;
    let nanos = i64::try_from(length.as_nanos()).ok()?;
    Some(if negative { -nanos } else { nanos })
}

/// Parses the OpenAPI `duration` format into nanoseconds. The format accepts Go durations, and also long unit names as
/// in `2 days` or `1 week`.
pub fn duration(text: &str) -> Option<i64> {
    if let Some(nanos) = go_duration(text) {
        return Some(nanos);
    }
    let mut total: Option<i64> = None;
    let mut rest = text;
    while let Some(start) = rest.find(|ch: char| ch.is_ascii_digit()) {
        rest = &rest[start..];
        let length = rest.bytes().take_while(u8::is_ascii_digit).count();
        let (number, after) = rest.split_at(length);
        let after = after.trim_start();
        let end = after
            .find(|ch: char| !ch.is_ascii_alphabetic() && ch != 'µ')
            .unwrap_or(after.len());
        let (name, after) = after.split_at(end);
        rest = after;
        if let Some(unit) = unit(&name.to_lowercase()) {
            let nanos = number.parse::<i64>().ok()?.checked_mul(unit)?;
            total = Some(total.unwrap_or(0).checked_add(nanos)?);
        }
    }
    total
}

/// Returns the nanoseconds in a unit, given its abbreviation or its long name.
fn unit(name: &str) -> Option<i64> {
    const SECOND: i64 = 1_000_000_000;
    Some(match name {
        "ns" => 1,
        "us" | "µs" => 1_000,
        "ms" => 1_000_000,
        "s" => SECOND,
        "m" => 60 * SECOND,
        "h" | "hr" => 3600 * SECOND,
        "d" => 24 * 3600 * SECOND,
        "w" | "wk" => 7 * 24 * 3600 * SECOND,
        _ => {
            let long = [
                ("nano", "ns"),
                ("micro", "us"),
                ("milli", "ms"),
                ("sec", "s"),
                ("min", "m"),
                ("hour", "h"),
                ("day", "d"),
                ("week", "w"),
            ];
            let (_, short) = long.iter().find(|(start, _)| name.starts_with(start))?;
            return unit(short);
        }
    })
}

/// Parses a date such as `2026-01-02`.
pub fn date(text: &str) -> Option<Date> {
    // Require the layout `YYYY-MM-DD` before parsing, because jiff's date parser also accepts other ISO 8601 layouts.
    let plain = text.len() == 10 && text.as_bytes()[4] == b'-' && text.as_bytes()[7] == b'-';
    plain.then(|| text.parse().ok()).flatten()
}

/// Parses a date-time such as `2026-01-02T03:04:05Z`. Without an offset, it is interpreted as UTC.
pub fn date_time(text: &str) -> Option<Timestamp> {
    let (day, time) = text.split_once(['T', 't'])?;
    date(day)?;
    if time.ends_with(['Z', 'z']) || time.contains(['+', '-']) {
        return text.parse().ok();
    }
    let civil: DateTime = text.parse().ok()?;
    civil
        .to_zoned(TimeZone::UTC)
        .ok()
        .map(|time| time.timestamp())
}

/// Parses a value of either the `date` or the `date-time` format.
pub fn timestamp(text: &str) -> Option<Timestamp> {
    match date(text) {
        Some(day) => day
            .to_zoned(TimeZone::UTC)
            .ok()
            .map(|time| time.timestamp()),
        None => date_time(text),
    }
}

/// Looks up a time zone by its IANA name.
pub fn zone(name: &str) -> Option<TimeZone> {
    static ZONES: OnceLock<TimeZoneDatabase> = OnceLock::new();
    ZONES.get_or_init(TimeZoneDatabase::bundled).get(name).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_with_short_and_long_units() {
        const SECOND: i64 = 1_000_000_000;
        for (text, nanos) in [
            ("1m30s", Some(90 * SECOND)),
            ("-1.5s", Some(-3 * SECOND / 2)),
            ("2 days", Some(2 * 24 * 3600 * SECOND)),
            ("1 hour 5 minutes", Some(3900 * SECOND)),
            ("10 parsecs", None),
            ("", None),
        ] {
            assert_eq!(duration(text), nanos, "{text}");
        }
        assert_eq!(go_duration("2 days"), None);
        assert_eq!(go_duration("--1s"), None);
    }

    #[test]
    fn dates_and_date_times_are_distinguished() {
        assert!(date("2026-01-02").is_some());
        assert!(date("20260102").is_none() && date("2026-13-02").is_none());
        let time = date_time("2026-01-02T03:04:05+01:00").expect("valid date-time");
        assert_eq!(time.to_string(), "2026-01-02T02:04:05Z");
        assert!(date_time("2026-01-02T03:04:05").is_some());
        assert!(date_time("2026-01-02").is_none());
        assert_eq!(
            timestamp("2026-01-02").map(|time| time.to_string()),
            Some("2026-01-02T00:00:00Z".to_owned())
        );
    }
}
