//! Errors in input files, and the line of a field in a YAML document.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

#[derive(Debug, thiserror::Error)]
#[error("{location}: {message}")]
pub struct InputError {
    /// The file, with the line or the document.
    pub location: String,
    pub message: String,
}

/// Follows a path into a document and fails at its end, because the YAML library reveals positions only in errors. If
/// a field is absent, it fails at the parent.
struct Seek<'a>(&'a str);

impl<'de> DeserializeSeed<'de> for Seek<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<(), D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seek<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            match self.0.trim_start_matches('.').strip_prefix(&key) {
                Some(rest) if rest.is_empty() || rest.starts_with(['.', '[']) => {
                    map.next_value_seed(Seek(rest))?
                }
                _ => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Err(A::Error::custom(""))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let (index, rest) = self
            .0
            .trim_start_matches('[')
            .split_once(']')
            .unwrap_or_default();
        for _ in 0..index.parse().unwrap_or(0) {
            list.next_element::<IgnoredAny>()?;
        }
        list.next_element_seed(Seek(rest))?;
        Err(A::Error::custom(""))
    }
}

/// Returns the line of a field such as `faults[2].target`.
pub(crate) fn line_of(text: &str, path: &str) -> usize {
    let checked = trireme_yaml::Checked::new(text).ok();
    let location =
        checked.and_then(|it| Seek(path).deserialize(it.deserializer()).err()?.location());
    location.map_or(1, |it| it.line())
}
