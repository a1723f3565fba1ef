//! Reads parts of a stored object without decoding all of it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;

use memchr::memmem::Finder;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Error};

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
    static NODE_NAME: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("nodeName"));

    NODE_NAME.find(json)?;
    let placement = match skip_to_spec(json) {
        Some(spec) => Placement::deserialize(&mut Deserializer::from_slice(spec)).ok()?,
        None => serde_json::from_slice::<PlacementProbe>(json).ok()?.spec,
    };
    placement.node_name.filter(|name| !name.is_empty())
}

/// Returns a pod's JSON from the value of `spec` on, if that can be found without parsing. Every pod has a `spec`, so a
/// name that occurs only once is the top-level one.
fn skip_to_spec(json: &[u8]) -> Option<&[u8]> {
    static SPEC: LazyLock<Finder<'_>> = LazyLock::new(|| Finder::new("\"spec\""));

    json[only_match(&SPEC, json)?.end..].strip_prefix(b":")
}

/// Returns the position of a text that occurs exactly once.
pub(crate) fn only_match(finder: &Finder<'_>, json: &[u8]) -> Option<Range<usize>> {
    let start = finder.find(json)?;
    let end = start + finder.needle().len();
    finder.find(&json[end..]).is_none().then_some(start..end)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn other_fields_cannot_imitate_the_node_name() {
        let decoys = [
            json!({}),
            json!({"nodeName": "other"}),
            json!({"spec": {"nodeName": "other"}}),
            json!({"\"spec": {"nodeName": "other"}}),
            json!({"text": r#""spec":{"nodeName":"other"}"#}),
        ];
        for decoy in decoys {
            for field in ["metadata", "spec", "status"] {
                for expected in [None, Some("node")] {
                    let mut pod = json!({"spec": {"nodeName": expected}});
                    pod[field]["decoy"] = decoy.clone();
                    for text in [format!("{pod}"), format!("{pod:#}")] {
                        assert_eq!(node_name(text.as_bytes()).as_deref(), expected, "{text}");
                    }
                }
            }
        }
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
