//! Conversion between CEL values and dynamically typed data that has no schema.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde_json::Value as Json;

use super::collection::Map;
use super::value::{CelString, Key, Value};

impl<'a> Value<'a> {
    /// Converts JSON without a schema: each value gets the CEL type that corresponds to its JSON type.
    pub fn from_untyped_json(json: &'a Json) -> Value<'a> {
        match json {
            Json::Null => Value::Null,
            Json::Bool(flag) => Value::Bool(*flag),
            Json::Number(number) => match number.as_i64() {
                Some(integer) => Value::Int(integer),
                None => Value::Double(number.as_f64().unwrap_or(0.0)),
            },
            Json::String(text) => Value::String(CelString::Borrowed(text)),
            Json::Array(items) => Value::list(items.iter().map(Value::from_untyped_json).collect()),
            Json::Object(fields) => {
                let entries = fields.iter().map(|(name, value)| {
                    let text = CelString::Borrowed(name.as_str());
                    let entry = (Value::String(text.clone()), Value::from_untyped_json(value));
                    (Key::String(text), entry)
                });
                Value::Map(Map::Owned(Rc::new(entries.collect::<BTreeMap<_, _>>())))
            }
        }
    }

    /// Returns the text of a string value, or `None` for any other value.
    pub fn as_text(&self) -> Option<&str> {
        match self {
            Value::String(text) => Some(&**text),
            _ => None,
        }
    }

    /// Converts the value to a vector of strings: one element for a string, all elements for a list of strings, and no
    /// elements for null. Returns `None` for any other value.
    pub fn to_strings(&self) -> Option<Vec<String>> {
        match self {
            Value::Null => Some(Vec::new()),
            Value::String(text) => Some(vec![text.to_string()]),
            Value::List(list) => {
                let items = list.all().ok()?;
                let texts = items.iter().map(|item| item.as_text().map(str::to_owned));
                texts.collect()
            }
            _ => None,
        }
    }
}
