//! What the conditions of a Job say.

use serde_json::Value;

use crate::validate::{items, text};

/// Whether the condition is there and true.
pub(super) fn has(status: &Value, condition: &str) -> bool {
    items(&status["conditions"])
        .iter()
        .any(|it| text(it, "type") == condition && text(it, "status") == "True")
}
