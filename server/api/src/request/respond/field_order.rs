//! JSON field ordering. Field order has no meaning in JSON, but the tests of some clients compare serialized text. This
//! module reproduces Kubernetes' order for the affected responses.

use serde::{Serialize, Serializer};
use serde_json::Value;
use std::ops::Range;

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
                        .position(|field| *field == name.as_str())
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
    let found = string_members(json, &[KIND]).next();
    if let Some(member) = found.filter(|member| member.start > 0) {
        json[member.clone()].rotate_left(1);
        json[1..member.end].rotate_right(member.len());
    }
}

const KIND: &[u8] = b"\"kind\":\"";
const API_VERSION: &[u8] = b"\"apiVersion\":\"";

/// Removes `kind` and `apiVersion` from the compact JSON object at `json[start..]`, which must have other members too.
pub(crate) fn remove_type(json: &mut Vec<u8>, start: usize) {
    let found = {
        let mut members = string_members(&json[start..], &[KIND, API_VERSION]);
        [members.next(), members.next()]
    };
    for member in found.into_iter().flatten().rev() {
        json.drain(start + member.start..start + member.end);
    }
    json[start] = b'{';
}

/// Finds the top-level members that start with one of `prefixes` and whose values have no escapes. Each range includes
/// the preceding comma or brace.
fn string_members(json: &[u8], prefixes: &[&[u8]]) -> impl Iterator<Item = Range<usize>> {
    let mut depth = 0;
    let mut at = 0;
    std::iter::from_fn(move || {
        loop {
            match *json.get(at)? {
                b'{' => depth += 1,
                b'}' => depth -= 1,
                b'"' => {
                    let start = at;
                    let prefix = prefixes
                        .iter()
                        .find(|prefix| depth == 1 && json[at..].starts_with(prefix));
                    at += prefix.map_or(1, |prefix| prefix.len());
                    while *json.get(at)? != b'"' {
                        at += if json[at] == b'\\' { 2 } else { 1 };
                    }
                    if prefix.is_some() {
                        at += 1;
                        return Some(start - 1..at);
                    }
                }
                _ => {}
            }
            at += 1;
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_only_the_top_level_type() {
        let rest = r#""data":{"kind":"a\"}","x":"\\"}"#;
        for object in [
            format!(r#"{{"apiVersion":"v1","kind":"K",{rest}}}"#),
            format!(r#"{{"apiVersion":"v1",{rest},"kind":"K"}}"#),
            format!(r#"{{{rest},"apiVersion":"v1","kind":"K"}}"#),
        ] {
            let mut json = format!("[{object}").into_bytes();
            remove_type(&mut json, 1);
            assert_eq!(String::from_utf8(json).unwrap(), format!("[{{{rest}}}"));
        }
    }
}
