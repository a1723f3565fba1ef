//! Durations and percentages, as a scenario file writes them.

use std::fmt;
use std::time::Duration;

use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A timeline has an entry for every second.
pub(crate) const MAX_DURATION: Millis = Millis(6 * 3_600_000);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Millis(pub u64);

#[derive(Clone, Copy, Debug, Default, PartialEq, PartialOrd)]
pub struct Percent(pub f64);

impl Millis {
    pub fn duration(self) -> Duration {
        Duration::from_millis(self.0)
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            1..1000 => write!(f, "{}ms", self.0),
            ms => write!(f, "{}s", ms as f64 / 1e3),
        }
    }
}

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", self.0)
    }
}

/// Parses inside the visitor, so that the YAML library adds the field's path and line to an error.
struct Text<T>(&'static str, fn(&str) -> Option<T>);

impl<T> Visitor<'_> for Text<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        self.1(&text.replace(' ', "")).ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }
}

impl<'de> Deserialize<'de> for Millis {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_str(Text(
            "a duration such as 250ms or 30s, of at most 6h",
            |text| {
                let nanos = u64::try_from(trireme_formats::time::go_duration(text)?).ok()?;
                Some(Millis(nanos.div_ceil(1_000_000))).filter(|it| *it <= MAX_DURATION)
            },
        ))
    }
}

impl<'de> Deserialize<'de> for Percent {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_str(Text(
            "a percentage from 0% to 100%, with the percent sign",
            |text| {
                text.strip_suffix('%')?
                    .parse()
                    .ok()
                    .filter(|it| (0.0..=100.0).contains(it))
                    .map(Percent)
            },
        ))
    }
}

impl Serialize for Millis {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.collect_str(&format_args!("{}ms", self.0))
    }
}

impl Serialize for Percent {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.collect_str(self)
    }
}
