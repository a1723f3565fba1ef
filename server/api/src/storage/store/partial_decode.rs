//! Reads parts of a stored object without decoding all of it.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Error;

/// The only field needed to tell whether an object is terminating.
#[derive(Deserialize)]
struct DeletionProbe {
    metadata: DeletionMetadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DeletionMetadata {
    deletion_timestamp: Option<IgnoredAny>,
}

pub(super) fn is_terminating(json: &[u8]) -> Result<bool, Error> {
    // Fast path that avoids parsing. It matters because every create request checks whether its namespace is
    // terminating.
    if std::str::from_utf8(json).is_ok_and(|text| !text.contains("deletionTimestamp")) {
        return Ok(false);
    }
    let object: DeletionProbe = serde_json::from_slice(json)?;
    Ok(object.metadata.deletion_timestamp.is_some())
}

#[derive(Deserialize)]
struct LabelProbe {
    metadata: LabelMetadata,
}

#[derive(Deserialize)]
struct LabelMetadata {
    labels: Option<BTreeMap<String, String>>,
}

pub(super) fn labels(json: &[u8]) -> Result<BTreeMap<String, String>, Error> {
    let object: LabelProbe = serde_json::from_slice(json)?;
    Ok(object.metadata.labels.unwrap_or_default())
}

#[derive(Deserialize)]
struct PlacementProbe {
    spec: Placement,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Placement {
    node_name: Option<String>,
}

/// Returns a stored pod's `spec.nodeName`, or `None` if the pod is not bound.
pub(crate) fn node_name(json: &[u8]) -> Option<String> {
    let text = std::str::from_utf8(json)
        .ok()
        .filter(|text| text.contains("nodeName"))?;
    let pod: PlacementProbe = serde_json::from_str(text).ok()?;
    pod.spec.node_name.filter(|name| !name.is_empty())
}

/// Returns the offset just past the closing brace of a JSON object whose opening brace has already been consumed.
pub(super) fn end_of_map(json: &[u8]) -> Option<usize> {
    let mut depth = 1;
    let mut quoted = false;
    let mut escaped = false;
    for (index, byte) in json.iter().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            b'\\' if quoted => escaped = true,
            b'"' => quoted = !quoted,
            _ if quoted => {}
            b'{' => depth += 1,
            b'}' => {
                depth -= 1;
                if depth == 0 {
                    return Some(index + 1);
                }
            }
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn end_of_map_finds_matching_brace() {
        for map in [
            json!({}),
            json!({"a": {"b": [{}, "}"]}, "c": "{"}),
            json!({"a": "\"}", "b\\": "\\", "é}": {"f:x": {}}}),
        ] {
            let text = format!("{map},\"next\":{{}}}}");
            let end = end_of_map(&text.as_bytes()[1..]).unwrap();
            assert_eq!(text[..=end], map.to_string());
        }
        assert_eq!(end_of_map(b"\"a\":{}"), None);
    }

    #[test]
    fn deletion_timestamp_marks_object_as_terminating() {
        let has_deletion_timestamp = |metadata: Value| {
            let object = json!({"metadata": metadata, "spec": {}});
            is_terminating(object.to_string().as_bytes()).unwrap()
        };
        assert!(!has_deletion_timestamp(json!({"name": "a"})));
        assert!(has_deletion_timestamp(
            json!({"deletionTimestamp": "2026-01-01T00:00:00Z"})
        ));
    }
}
