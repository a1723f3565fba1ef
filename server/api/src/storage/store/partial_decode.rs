//! Reads parts of a stored object without decoding all of it.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Error;
use trireme_json_scanner::Scanner;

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

/// Returns a stored pod's `spec.nodeName`, or `None` if the pod is not bound.
pub(crate) fn node_name(json: &[u8]) -> Option<String> {
    let spec = Scanner::new(json).member("spec")?;
    let name: String = serde_json::from_slice(spec.member("nodeName")?.value()?).ok()?;
    (!name.is_empty()).then_some(name)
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
