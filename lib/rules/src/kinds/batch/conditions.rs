//! Reads the status conditions of a Job.

use serde_json::Value;
use trireme_model::json::{items, text};

/// Returns true if the condition is present with the status `True`.
pub(super) fn has_condition(status: &Value, condition: &str) -> bool {
    items(&status["conditions"])
        .iter()
        .any(|entry| text(entry, "type") == condition && text(entry, "status") == "True")
}
