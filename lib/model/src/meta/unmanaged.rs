//! Decodes objects without `metadata.managedFields`. That field makes up half of a small object and is only needed for
//! writes.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::{Error, Map, Value};

/// A serde visitor that deserializes a JSON object but skips one nested field. The slice holds the path segments of
/// that field.
#[derive(Clone, Copy)]
struct SkipField<'a>(&'a [&'a str]);

impl<'de> DeserializeSeed<'de> for SkipField<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        input.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for SkipField<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            let value = match self.0 {
                [last] if *last == name => {
                    fields.next_value::<IgnoredAny>()?;
                    continue;
                }
                [first, rest @ ..] if *first == name => fields.next_value_seed(SkipField(rest))?,
                _ => fields.next_value()?,
            };
            map.insert(name, value);
        }
        Ok(Value::Object(map))
    }
}

/// Decodes an object from JSON, skipping `metadata.managedFields`.
pub fn read_unmanaged(json: &[u8]) -> Result<Value, Error> {
    let mut input = serde_json::Deserializer::from_slice(json);
    SkipField(&["metadata", "managedFields"]).deserialize(&mut input)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_managed_fields_are_skipped() {
        let object = json!({"metadata": {"name": "a", "managedFields": [{"manager": "x"}]},
            "data": {"managedFields": "kept", "metadata": "kept"}, "managedFields": 1});
        let mut expected = object.clone();
        expected["metadata"] = json!({"name": "a"});
        assert_eq!(
            read_unmanaged(object.to_string().as_bytes()).unwrap(),
            expected
        );
        assert!(read_unmanaged(b"[]").is_err());
    }
}
