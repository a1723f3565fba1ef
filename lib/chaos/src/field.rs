//! Reads the fields of a spec, with errors that name the field.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use trireme_model::status::FieldError;

/// The longest duration of a fault or a delay.
const MAX_DURATION: Duration = Duration::from_secs(24 * 3600);

pub(crate) type Parsed<T> = Result<T, Box<FieldError>>;

pub(crate) struct Field<'a> {
    pub path: String,
    pub value: &'a Value,
}

impl<'a> Field<'a> {
    pub fn get(&self, name: &str) -> Field<'a> {
        Field {
            path: format!("{}.{name}", self.path),
            value: &self.value[name],
        }
    }

    pub fn is_set(&self) -> bool {
        !(self.value.is_null()
            || self.value == ""
            || self.value.as_array().is_some_and(Vec::is_empty))
    }

    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    pub fn invalid(&self, detail: impl Into<String>) -> Box<FieldError> {
        Box::new(match self.is_set() {
            true => FieldError::invalid(&self.path, self.value.clone(), detail),
            false => FieldError::required(&self.path, detail),
        })
    }

    pub fn ensure(&self, is_valid: bool, detail: &str) -> Parsed<()> {
        if is_valid {
            Ok(())
        } else {
            Err(self.invalid(detail))
        }
    }

    pub fn unsupported(&self) -> Parsed<()> {
        self.ensure(!self.is_set(), "this field is not supported")
    }

    pub fn read<T: DeserializeOwned + Default>(&self) -> Parsed<T> {
        let read = serde_json::from_value::<Option<T>>(self.value.clone());
        Ok(read
            .map_err(|error| self.invalid(error.to_string()))?
            .unwrap_or_default())
    }

    /// Reads an integer, which may be written as a string.
    pub fn integer(&self, range: RangeInclusive<u64>, default: u64) -> Parsed<u64> {
        let number = match self.is_set() {
            true => self.value.as_u64().or(self.text().parse().ok()),
            false => Some(default),
        };
        let error = || {
            self.invalid(format!(
                "must be an integer from {} to {}",
                range.start(),
                range.end()
            ))
        };
        number.filter(|it| range.contains(it)).ok_or_else(error)
    }

    pub fn duration(&self, default: Duration) -> Parsed<Duration> {
        if !self.is_set() {
            return Ok(default);
        }
        trireme_formats::time::go_duration(self.text())
            .and_then(|nanos| nanos.try_into().ok())
            .map(Duration::from_nanos)
            .filter(|it| *it <= MAX_DURATION)
            .ok_or_else(|| self.invalid("must be a duration such as 30s, of at most 24h"))
    }

    /// Splits a text such as `1.5mbit` into its number and its lowercase unit.
    pub fn with_unit(&self) -> Option<(f64, String)> {
        let text = self.text().trim();
        let (number, unit) = text.split_at(
            text.find(|it: char| !it.is_ascii_digit() && it != '.')
                .unwrap_or(text.len()),
        );
        Some((number.parse().ok()?, unit.trim().to_ascii_lowercase()))
    }
}
