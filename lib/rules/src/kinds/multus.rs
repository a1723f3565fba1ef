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
        match serde_json::from_str::<Map<String, Value>>(config) {
            Err(error) if !config.trim().is_empty() => vec![format!(
                "spec.config: pods cannot join this network, because its JSON is invalid: {error}"
            )],
            _ => Vec::new(),
        }
    }
}
