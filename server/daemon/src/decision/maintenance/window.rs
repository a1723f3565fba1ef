//! The weekly maintenance window, in which the leader reboots the machines that ask for it.

use std::fmt;
use std::str::FromStr;

use jiff::civil::{Time, Weekday};
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

const DAYS: [&str; 7] = [
    "Monday",
    "Tuesday",
    "Wednesday",
    "Thursday",
    "Friday",
    "Saturday",
    "Sunday",
];
const ABBREVIATION_BYTES: usize = 3;

/// Hours in UTC, such as `Sat,Sun 02:00-05:00`. Without days, it opens every day. It can end on the next day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Window {
    days: Vec<Weekday>,
    start: Time,
    end: Time,
}

#[derive(Debug, thiserror::Error)]
#[error("expected optional days and two different times in UTC, as in \"Sat,Sun 02:00-05:00\"")]
pub struct InvalidWindow;

impl Window {
    /// Returns the time at which the window opened, if it is open at `now`.
    pub fn opened_at(&self, now: Timestamp) -> Option<Timestamp> {
        let mut length = self.start.duration_until(self.end);
        if length.is_negative() {
            length += SignedDuration::from_hours(24);
        }
        let today = Offset::UTC.to_datetime(now).date();
        [today, today.yesterday().ok()?]
            .into_iter()
            .filter(|date| self.days.is_empty() || self.days.contains(&date.weekday()))
            .filter_map(|date| Offset::UTC.to_timestamp(date.to_datetime(self.start)).ok())
            .find(|opened| *opened <= now && now.duration_since(*opened) < length)
    }
}

fn parse_day(text: &str) -> Option<Weekday> {
    let is_named = |name: &str| {
        [name, &name[..ABBREVIATION_BYTES]]
            .iter()
            .any(|name| name.eq_ignore_ascii_case(text))
    };
    let mut days = Weekday::Monday.cycle_forward().zip(DAYS);
    days.find(|(_, name)| is_named(name)).map(|(day, _)| day)
}

impl FromStr for Window {
    type Err = InvalidWindow;

    fn from_str(text: &str) -> Result<Window, InvalidWindow> {
        let mut words: Vec<&str> = text
            .split([' ', ','])
            .filter(|word| !word.is_empty())
            .collect();
        let (start, end) = words
            .pop()
            .and_then(|times| times.split_once('-'))
            .ok_or(InvalidWindow)?;
        let time = |text: &str| Time::strptime("%H:%M", text).map_err(|_| InvalidWindow);
        let window = Window {
            days: words
                .into_iter()
                .map(parse_day)
                .collect::<Option<_>>()
                .ok_or(InvalidWindow)?,
            start: time(start)?,
            end: time(end)?,
        };
        (window.start != window.end)
            .then_some(window)
            .ok_or(InvalidWindow)
    }
}

impl fmt::Display for Window {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |day: &Weekday| {
            &DAYS[usize::from(day.to_monday_zero_offset().unsigned_abs())][..ABBREVIATION_BYTES]
        };
        let days: Vec<&str> = self.days.iter().map(name).collect();
        if !days.is_empty() {
            write!(formatter, "{} ", days.join(","))?;
        }
        write!(
            formatter,
            "{}-{}",
            self.start.strftime("%H:%M"),
            self.end.strftime("%H:%M")
        )
    }
}

impl TryFrom<String> for Window {
    type Error = InvalidWindow;

    fn try_from(text: String) -> Result<Window, InvalidWindow> {
        text.parse()
    }
}

impl From<Window> for String {
    fn from(window: Window) -> String {
        window.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_can_end_on_the_next_day() {
        let window: Window = "saturday, SUN 23:00-01:00".parse().unwrap();
        assert_eq!(window.to_string(), "Sat,Sun 23:00-01:00");
        // 2027-01-02 is a Saturday.
        for (now, opened) in [
            ("2027-01-02T00:30Z", None),
            ("2027-01-02T23:00Z", Some("2027-01-02T23:00Z")),
            ("2027-01-04T00:59Z", Some("2027-01-03T23:00Z")),
            ("2027-01-04T01:00Z", None),
            ("2027-01-04T23:30Z", None),
        ] {
            let opened = opened.map(|time| time.parse().unwrap());
            assert_eq!(window.opened_at(now.parse().unwrap()), opened, "{now}");
        }
    }

    #[test]
    fn malformed_windows_are_rejected() {
        for text in [
            "",
            "Sat",
            "02:00",
            "02:00-02:00",
            "Mon-Fri 02:00-03:00",
            "02:00-25:00",
            "02:00-03:00 CET",
        ] {
            assert!(text.parse::<Window>().is_err(), "{text}");
        }
    }
}
