//! Finds the line of a field in a YAML document.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// The line that is reported for an error that has no position.
pub(crate) const FIRST_LINE: usize = 1;

/// Returns the line of a field such as `faults[2].target`. If the field is absent, returns the line of its parent.
pub(crate) fn line_of(document: &str, path: &str) -> usize {
    find_line(document, path).unwrap_or(FIRST_LINE)
}

fn find_line(document: &str, path: &str) -> Option<usize> {
    let checked = trireme_yaml::Checked::new(document).ok()?;
    let error = Seek { path }.deserialize(checked.deserializer()).err()?;
    Some(error.location()?.line())
}

/// Descends along a path and fails at its end, because the YAML library reveals positions only in errors.
struct Seek<'a> {
    /// The rest of the path, relative to the current value.
    path: &'a str,
}

impl<'de> DeserializeSeed<'de> for Seek<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seek<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let path = self.path.trim_start_matches('.');
        while let Some(key) = map.next_key::<String>()? {
            match path.strip_prefix(&key) {
                Some(rest) if rest.is_empty() || rest.starts_with(['.', '[']) => {
                    map.next_value_seed(Seek { path: rest })?;
                }
                _ => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }
        Err(A::Error::custom(""))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let path = self.path.trim_start_matches('[');
        let (index, rest) = path.split_once(']').unwrap_or_default();
        for _ in 0..index.parse().unwrap_or(0) {
            list.next_element::<IgnoredAny>()?;
        }

        list.next_element_seed(Seek { path: rest })?;
        Err(A::Error::custom(""))
    }
}
