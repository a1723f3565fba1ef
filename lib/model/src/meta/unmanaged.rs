//! Decodes objects without `metadata.managedFields`. That field makes up half of a small object and is only needed for
//! writes.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Error, Map, Value};

/// The fields of a JSON object to skip while decoding. Each entry names a field and the nested fields to skip in it, or
/// in each of its items if it is a list.
#[derive(Clone, Copy)]
pub struct Skip<'a>(pub &'a [(&'a str, Skip<'a>)]);

impl Skip<'static> {
    /// Skips a field as a whole.
    pub const FIELD: Self = Skip(&[]);
    pub const MANAGED_FIELDS: (&'static str, Self) =
        ("metadata", Skip(&[("managedFields", Skip::FIELD)]));
}

impl<'de> DeserializeSeed<'de> for Skip<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Skip<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a map")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        std::iter::from_fn(|| items.next_element_seed(self).transpose()).collect()
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(name) = fields.next_key::<String>()? {
            let value = match self.0.iter().find(|(field, _)| *field == name) {
                Some((_, Skip([]))) => {
                    fields.next_value::<IgnoredAny>()?;
                    continue;
                }
                Some((_, nested)) => fields.next_value_seed(*nested)?,
                None => fields.next_value()?,
            };
            map.insert(name, value);
        }
        Ok(Value::Object(map))
    }
}

/// Decodes an object from JSON, skipping `metadata.managedFields`.
pub fn read_unmanaged(json: &[u8]) -> Result<Value, Error> {
    read_without(json, Skip(&[Skip::MANAGED_FIELDS]))
}

/// Decodes an object from JSON, skipping some of its fields.
pub fn read_without(json: &[u8], skip: Skip<'_>) -> Result<Value, Error> {
    serde_json::Deserializer::from_str(as_text(json)?).deserialize_map(skip)
}

/// Decodes a whole object from JSON.
pub fn read_whole(json: &[u8]) -> Result<Value, Error> {
    serde_json::from_str(as_text(json)?)
}

/// Validates the UTF-8 of a document at once, which is faster than the parser's validation of each string.
fn as_text(json: &[u8]) -> Result<&str, Error> {
    std::str::from_utf8(json).map_err(serde::de::Error::custom)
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

    #[test]
    fn fields_are_skipped_in_each_item_of_a_list() {
        let item = Skip(&[("env", Skip::FIELD)]);
        let object = json!({"a": [{"name": "x", "env": [1]}, {"name": "y"}], "b": null, "env": 1});
        assert_eq!(
            read_without(
                object.to_string().as_bytes(),
                Skip(&[("a", item), ("b", item)])
            )
            .unwrap(),
            json!({"a": [{"name": "x"}, {"name": "y"}], "b": null, "env": 1})
        );
    }
}
