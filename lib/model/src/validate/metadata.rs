//! Validation of labels, annotations and label selectors.

use serde_json::Value;

use super::name;
use crate::json::{items, text};
use crate::status::{Errors, FieldError};

/// Maximum total size of an object's annotations.
pub const ANNOTATIONS_MAX_BYTES: usize = 256 * 1024;

pub fn labels(map: &Value, path: &str, errors: &mut Errors) {
    for (key, value) in map.as_object().into_iter().flatten() {
        for message in name::qualified(key) {
            errors.push(FieldError::invalid(path, key.as_str(), message));
        }
        let value = value.as_str().unwrap_or("");
        for message in name::label_value(value) {
            errors.push(FieldError::invalid(path, value, message));
        }
    }
}

pub fn annotations(map: &Value, path: &str, errors: &mut Errors) {
    let mut total_bytes = 0;
    for (key, value) in map.as_object().into_iter().flatten() {
        for message in name::qualified(&key.to_lowercase()) {
            errors.push(FieldError::invalid(path, key.as_str(), message));
        }
        total_bytes += key.len() + value.as_str().map_or(0, str::len);
    }
    if total_bytes > ANNOTATIONS_MAX_BYTES {
        errors.push(FieldError::too_long(path, ANNOTATIONS_MAX_BYTES));
    }
}

/// Validates a `metav1.LabelSelector`.
pub fn selector(selector: &Value, path: &str, errors: &mut Errors) {
    labels(
        &selector["matchLabels"],
        &format!("{path}.matchLabels"),
        errors,
    );
    for (index, expression) in items(&selector["matchExpressions"]).iter().enumerate() {
        let path = format!("{path}.matchExpressions[{index}]");
        let values = items(&expression["values"]);
        match text(expression, "operator") {
            "In" | "NotIn" => {
                if values.is_empty() {
                    let detail = "must be specified when `operator` is 'In' or 'NotIn'";
                    errors.push(FieldError::required(format!("{path}.values"), detail));
                }
            }
            "Exists" | "DoesNotExist" => {
                if !values.is_empty() {
                    let detail =
                        "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                    errors.push(FieldError::forbidden(format!("{path}.values"), detail));
                }
            }
            other => {
                errors.push(FieldError::invalid(
                    format!("{path}.operator"),
                    other,
                    "not a valid selector operator",
                ));
            }
        }

        let key = text(expression, "key");
        for message in name::qualified(key) {
            errors.push(FieldError::invalid(format!("{path}.key"), key, message));
        }
        for (index, value) in values.iter().enumerate() {
            let value = value.as_str().unwrap_or("");
            for message in name::label_value(value) {
                errors.push(FieldError::invalid(
                    format!("{path}.values[{index}]"),
                    value,
                    message,
                ));
            }
        }
    }
}
