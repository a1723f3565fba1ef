//! JSON field ordering. Field order has no meaning in JSON, but the tests of some clients compare serialized text. This
//! module reproduces Kubernetes' order for the affected responses.

use serde::{Serialize, Serializer};
use serde_json::Value;

const STATUS: &[&str] = &[
    "kind",
    "apiVersion",
    "metadata",
    "status",
    "message",
    "reason",
    "details",
    "code",
];
/// The field order of a Status's `details` and `causes`.
const DETAILS: &[&str] = &[
    "name", "group", "kind", "uid", "causes", "reason", "message",
];

/// A JSON value that serializes the listed field names first, in the listed order, followed by its other fields.
struct Ordered<'a>(&'a Value, &'static [&'static str]);

impl Serialize for Ordered<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Object(map) => {
                let mut members: Vec<_> = map.iter().collect();
                members.sort_by_key(|(name, _)| {
                    self.1
                        .iter()
                        .position(|it| *it == name.as_str())
                        .unwrap_or(usize::MAX)
                });
                out.collect_map(
                    members
                        .into_iter()
                        .map(|(name, value)| (name, Ordered(value, DETAILS))),
                )
            }
            Value::Array(items) => out.collect_seq(items.iter().map(|item| Ordered(item, DETAILS))),
            other => other.serialize(out),
        }
    }
}

/// Serializes a Status as one JSON line.
pub(super) fn status(status: &Value) -> Vec<u8> {
    // Serializing a JSON value cannot fail.
    let mut line = serde_json::to_vec(&Ordered(status, STATUS)).unwrap_or_default();
    line.push(b'\n');
    line
}

/// Moves the `kind` field to the start of a compact JSON object, in place.
pub(crate) fn kind_first(json: &mut [u8]) {
    const KIND: &[u8] = b",\"kind\":\"";
    let (mut depth, mut in_text, mut at) = (0, false, 0);
    while let Some(byte) = json.get(at).copied() {
        match byte {
            b'\\' => at += 1,
            b'"' => in_text = !in_text,
            _ if in_text => {}
            b'{' => depth += 1,
            b'}' => depth -= 1,
            b',' if depth == 1 && json[at..].starts_with(KIND) => {
                if let Some(name) = json[at + KIND.len()..].iter().position(|it| *it == b'"') {
                    let length = KIND.len() + name + 1;
                    // Turn `,"kind":"…"` into `"kind":"…",`, and then rotate that text to just after the opening brace.
                    json[at..at + length].rotate_left(1);
                    json[1..at + length].rotate_right(length);
                }
                return;
            }
            _ => {}
        }
        at += 1;
    }
}
