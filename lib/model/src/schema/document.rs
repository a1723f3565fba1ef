//! JSON and YAML parsing with detection of duplicate keys.
//!
//! The YAML functions read YAML 1.2, and are for configuration files. For API objects, use [`crate::manifest`].

use std::borrow::Cow;
use std::fmt::Write as _;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

use trireme_yaml::Checked;

use crate::complexity::MAX_DEPTH;
use crate::status::{Status, abbreviated};

/// Maximum number of duplicate keys that are reported, as in Kubernetes. The limit bounds memory use, because each
/// report holds a copy of the key's path.
const MAX_DUPLICATES: usize = 100;

/// Decodes UTF-8 text, or UTF-16 text that starts with a byte order mark. Some text editors save files as UTF-16.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, Status> {
    let units = |pair: fn([u8; 2]) -> u16| {
        let (pairs, _) = bytes[2..].as_chunks();
        let units: Vec<u16> = pairs.iter().copied().map(pair).collect();
        String::from_utf16(&units).map(Cow::Owned)
    };
    let invalid =
        |context: &str| parse_error(context, &"the input is truncated or uses another encoding");
    match bytes {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] if bytes.len() % 2 == 1 => Err(invalid("not UTF-16")),
        [0xff, 0xfe, ..] => units(u16::from_le_bytes).map_err(|_| invalid("not UTF-16")),
        [0xfe, 0xff, ..] => units(u16::from_be_bytes).map_err(|_| invalid("not UTF-16")),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => std::str::from_utf8(rest)
            .map(Cow::Borrowed)
            .map_err(|_| invalid("not UTF-8")),
    }
}

/// Parses JSON and returns the value together with a message for each duplicate key, such as `duplicate field
/// "spec.replicas"`. Strict field validation uses these messages. The last value of a duplicate key wins.
pub fn parse_json(bytes: &[u8]) -> Result<(Value, Vec<String>), Status> {
    let mut path = String::new();
    let mut duplicates = Vec::new();
    let mut input = serde_json::Deserializer::from_slice(bytes);
    let result = Node {
        path: &mut path,
        duplicates: &mut duplicates,
        fail_on_duplicate: false,
    }
    .deserialize(&mut input);
    match result.and_then(|value| input.end().map(|()| value)) {
        Ok(value) => Ok((value, duplicates)),
        Err(error) if error.to_string().starts_with("recursion limit exceeded") => {
            let line = error.line();
            let column = error.column();
            let cause = format!(
                "nesting exceeds the limit of {MAX_DEPTH} levels at line {line} column {column}"
            );
            Err(parse_error("json parse error", &cause))
        }
        Err(error) => Err(parse_error("json parse error", &error)),
    }
}

/// Parses one YAML document and returns the value together with messages about duplicate keys. As in [`parse_json`],
/// the last value of a duplicate key wins.
pub fn parse_yaml(bytes: &[u8]) -> Result<(Value, Vec<String>), Status> {
    let mut path = String::new();
    let mut duplicates = Vec::new();
    let text = decode_text(bytes)?;
    let text = Checked::new(&text).map_err(|error| parse_error("yaml parse error", &error))?;
    let input = text.deserializer();
    match (Node {
        path: &mut path,
        duplicates: &mut duplicates,
        fail_on_duplicate: false,
    })
    .deserialize(input)
    {
        Ok(value) => {
            if let Some(first) = duplicates.first_mut()
                && let Some(location) = first_duplicate(&text)
            {
                first.push_str(&format!(" ({location})"));
            }
            Ok((value, duplicates))
        }
        Err(error) => Err(parse_error("yaml parse error", &error)),
    }
}

/// Returns the message that Go's YAML parser gives for the first duplicate key. The input is parsed again with
/// duplicates treated as errors, because the parser used here reports line numbers only for errors.
fn first_duplicate(text: &Checked) -> Option<String> {
    let node = Node {
        path: &mut String::new(),
        duplicates: &mut Vec::new(),
        fail_on_duplicate: true,
    };
    let error = node.deserialize(text.deserializer()).err()?;
    let message = error.to_string();
    let detail = message.get(message.find("key \"")?..message.rfind(" at line")?)?;
    Some(format!("line {}: {detail}", error.location()?.line()))
}

/// Parses a multi-document YAML file, skipping empty documents. Each returned entry holds the 1-based document number
/// and the result that [`parse_yaml`] would give for the document. Parsing stops at the first invalid document. If the
/// file exceeds a parser limit, that error is the only entry.
pub fn parse_documents(bytes: &[u8]) -> Vec<(usize, Result<(Value, Vec<String>), Status>)> {
    let text = match decode_text(bytes) {
        Ok(text) => text,
        Err(status) => return vec![(1, Err(status))],
    };
    let text = match Checked::new(&text) {
        Ok(text) => text,
        Err(error) => return vec![(error.document, Err(parse_error("yaml parse error", &error)))],
    };
    let mut documents = Vec::new();
    for (number, input) in (1..).zip(text.documents()) {
        let mut path = String::new();
        let mut duplicates = Vec::new();
        let result = Node {
            path: &mut path,
            duplicates: &mut duplicates,
            fail_on_duplicate: false,
        }
        .deserialize(input);
        match result {
            Ok(Value::Null) => {}
            Ok(value) => documents.push((number, Ok((value, duplicates)))),
            Err(error) => {
                documents.push((number, Err(parse_error("yaml parse error", &error))));
                break;
            }
        }
    }
    documents
}

pub(crate) fn parse_error(context: &str, error: &dyn std::fmt::Display) -> Status {
    Status::bad_request(format!(
        "the object provided is unrecognized: couldn't get version/kind; {context}: {error}"
    ))
}

/// A serde visitor that deserializes one JSON or YAML value. It tracks the field path so that duplicate keys can be
/// reported with their location.
struct Node<'a> {
    path: &'a mut String,
    duplicates: &'a mut Vec<String>,
    /// If true, the first duplicate key is an error.
    fail_on_duplicate: bool,
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = Value;
    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("a JSON value")
    }
    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }
    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }
    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }
    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Number::from_f64(value)
            .map(Value::Number)
            .ok_or_else(|| E::custom("number cannot be represented in JSON"))
    }
    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }
    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(value.into())
    }
    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
    fn visit_some<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        self.deserialize(input)
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        let length = self.path.len();
        loop {
            // Writing to a String cannot fail.
            let _ = write!(self.path, "[{}]", list.len());
            let item = items.next_element_seed(Node {
                path: self.path,
                duplicates: self.duplicates,
                fail_on_duplicate: self.fail_on_duplicate,
            })?;
            self.path.truncate(length);
            match item {
                Some(item) => list.push(item),
                None => return Ok(Value::Array(list)),
            }
        }
    }
    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        let length = self.path.len();
        while let Some(key) = entries.next_key_seed(Key(self.fail_on_duplicate.then_some(&map)))? {
            if !self.path.is_empty() {
                self.path.push('.');
            }
            self.path.push_str(&key);
            let value = entries.next_value_seed(Node {
                path: self.path,
                duplicates: self.duplicates,
                fail_on_duplicate: self.fail_on_duplicate,
            })?;
            if map.insert(key, value).is_some() && self.duplicates.len() < MAX_DUPLICATES {
                self.duplicates
                    .push(format!("duplicate field {:?}", abbreviated(self.path)));
            }
            self.path.truncate(length);
        }
        Ok(Value::Object(map))
    }
}

/// Deserializes a map key. YAML numbers and booleans are converted to strings. If the optional map is given,
/// deserialization fails for a key that is already in that map.
struct Key<'a>(Option<&'a Map<String, Value>>);

impl<'de> DeserializeSeed<'de> for Key<'_> {
    type Value = String;
    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<String, D::Error> {
        input.deserialize_any(self)
    }
}

impl Visitor<'_> for Key<'_> {
    type Value = String;

    fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("a key")
    }
    fn visit_str<E: Error>(self, value: &str) -> Result<String, E> {
        if self.0.is_some_and(|map| map.contains_key(value)) {
            return Err(E::custom(format!("key {value:?} already set in map")));
        }
        Ok(value.to_owned())
    }
    fn visit_string<E>(self, value: String) -> Result<String, E> {
        Ok(value)
    }
    fn visit_bool<E>(self, value: bool) -> Result<String, E> {
        Ok(value.to_string())
    }
    fn visit_i64<E>(self, value: i64) -> Result<String, E> {
        Ok(value.to_string())
    }
    fn visit_u64<E>(self, value: u64) -> Result<String, E> {
        Ok(value.to_string())
    }
    fn visit_f64<E>(self, value: f64) -> Result<String, E> {
        Ok(value.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn duplicate_keys_are_reported_with_their_path() {
        let (value, duplicates) = parse_json(br#"{"a":[{"b":1,"b":2}],"c":1,"c":3}"#).unwrap();
        assert_eq!(value, json!({"a": [{"b": 2}], "c": 3}));
        assert_eq!(
            duplicates,
            ["duplicate field \"a[0].b\"", "duplicate field \"c\""]
        );
        let (value, duplicates) = parse_yaml(b"a:\n- b: 1\n  b: 2\nc: yes\n3: x\n").unwrap();
        assert_eq!(value["a"], json!([{"b": 2}]));
        assert_eq!(value["3"], "x");
        assert_eq!(
            duplicates,
            ["duplicate field \"a[0].b\" (line 3: key \"b\" already set in map)"]
        );
    }

    #[test]
    fn parses_multiple_documents_in_each_encoding() {
        let text = "---\r\na: 1\r\n---\r\n# nothing\r\n---\r\nb: [\r\n---\r\nc: 1\r\n";
        let units = "\u{feff}".encode_utf16().chain(text.encode_utf16());
        let utf16: Vec<u8> = units.flat_map(u16::to_le_bytes).collect();
        let marked = [&b"\xef\xbb\xbf"[..], text.as_bytes()].concat();
        for bytes in [text.as_bytes(), &marked, &utf16] {
            let documents = parse_documents(bytes);
            assert_eq!(documents[0], (1, Ok((json!({"a": 1}), Vec::new()))));
            assert_eq!(documents.len(), 2, "{documents:?}");
            assert_eq!(documents[1].0, 3);
            assert_eq!(documents[1].1.as_ref().unwrap_err().code, 400);
        }
        assert_eq!(parse_documents(b"\xff\xfe\x00").len(), 1);
        assert_eq!(parse_documents(b""), []);
    }

    #[test]
    fn malformed_documents_are_bad_requests() {
        for bytes in [&b"{"[..], b"", b"{}x", b"{\"a\":}", b"\xff"] {
            let status = parse_json(bytes).unwrap_err();
            assert_eq!(status.code, 400);
            assert!(
                status.message.contains("json parse error"),
                "{}",
                status.message
            );
        }
        for bytes in [&b"a: [1"[..], b"a: b: c", b"x: .nan", b"a: 1\n---\nb: 2\n"] {
            assert_eq!(parse_yaml(bytes).unwrap_err().code, 400, "{bytes:?}");
        }
        let deep = "[".repeat(100_000);
        assert_eq!(parse_json(deep.as_bytes()).unwrap_err().code, 400);
        assert_eq!(parse_yaml(deep.as_bytes()).unwrap_err().code, 400);
    }
}
