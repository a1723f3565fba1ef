//! Multus's NetworkAttachmentDefinition: the CNI configuration of a secondary network.

use serde_json::{Map, Value};

use crate::kinds::rules::Rules;

pub(super) struct NetworkAttachmentDefinition;

impl Rules for NetworkAttachmentDefinition {
    fn tracks_generation(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        None
    }

    /// Multus's CRD accepts any string, so a syntax error is only a warning.
    fn warnings(&self, object: &Value) -> Vec<String> {
        let config = object["spec"]["config"].as_str().unwrap_or_default();
        match serde_json::from_str::<Map<String, Value>>(config.trim_start_matches('\u{feff}')) {
            Err(error) if !config.trim().is_empty() => vec![format!(
                "spec.config: pods cannot join this network, because its JSON is invalid: {error}"
            )],
            _ => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_config_that_nodes_cannot_read_gets_a_warning() {
        for (config, expected) in [
            ("", 0),
            ("{}\r\n", 0),
            ("\u{feff}{}", 0),
            ("{,}", 1),
            ("[]", 1),
        ] {
            let object = serde_json::json!({"spec": {"config": config}});
            let warnings = NetworkAttachmentDefinition.warnings(&object);
            assert_eq!(warnings.len(), expected, "{config:?}");
        }
    }
}
