//! Validation of the fields that a custom resource's `scale` subresource reads.

use serde_json::Value;
use trireme_model::json::value_at;
use trireme_model::kinds::custom::ScalePaths;
use trireme_model::status::{Errors, FieldError};

/// Validates the desired replica count.
pub(super) fn check_spec(paths: &ScalePaths, object: &Value, errors: &mut Errors) {
    check_replicas(object, &paths.spec_replicas, errors);
}

/// Validates the replica count and the label selector in the status.
pub(super) fn check_status(paths: &ScalePaths, object: &Value, errors: &mut Errors) {
    check_replicas(object, &paths.status_replicas, errors);
    if let Some(path) = &paths.selector
        && let Some(found) = value_at(object, path)
        && !found.is_string()
    {
        let detail = type_mismatch(path, found, "string");
        errors.push(FieldError::invalid(format!(".{path}"), "", detail));
    }
}

fn check_replicas(object: &Value, path: &str, errors: &mut Errors) {
    let Some(found) = value_at(object, path) else {
        return;
    };
    let (replicas, detail) = match found.as_i64() {
        None => (0, type_mismatch(path, found, "int64")),
        Some(replicas) if replicas < 0 => (replicas, "should be a non-negative integer".to_owned()),
        Some(replicas) if replicas > i64::from(i32::MAX) => {
            let detail = format!("should be less than or equal to {}", i32::MAX);
            (replicas, detail)
        }
        Some(_) => return,
    };
    errors.push(FieldError::invalid(format!(".{path}"), replicas, detail));
}

/// Formats Kubernetes' type mismatch message, which uses Go type names.
fn type_mismatch(path: &str, found: &Value, expected: &str) -> String {
    let (displayed, kind) = match found {
        Value::Null => ("<nil>".to_owned(), "<nil>"),
        Value::Bool(value) => (value.to_string(), "bool"),
        Value::Number(value) if value.is_f64() => (value.to_string(), "float64"),
        Value::Number(value) => (value.to_string(), "int64"),
        Value::String(value) => (value.clone(), "string"),
        Value::Array(_) => (found.to_string(), "[]interface {}"),
        Value::Object(_) => (found.to_string(), "map[string]interface {}"),
    };
    format!(".{path} accessor error: {displayed} is of the type {kind}, expected {expected}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn invalid_scale_fields_are_rejected() {
        let scale = json!({"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size",
            "labelSelectorPath": ".status.selector"});
        let scale = ScalePaths::read(&scale).unwrap();
        let validation_errors = |object: Value| {
            let mut errors = Errors::new();
            check_spec(&scale, &object, &mut errors);
            check_status(&scale, &object, &mut errors);
            errors.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(validation_errors(json!({"spec": {"size": 3}})), [""; 0]);
        assert_eq!(
            validation_errors(
                json!({"spec": {"size": -1}, "status": {"size": "a", "selector": 5}})
            ),
            [
                ".spec.size: Invalid value: -1: should be a non-negative integer",
                ".status.size: Invalid value: 0: .status.size accessor error: a is of the type string, expected int64",
                ".status.selector: Invalid value: \"\": .status.selector accessor error: 5 is of the type int64, expected string",
            ]
        );
        assert_eq!(
            ScalePaths::read(&Value::Null).map(|scale| scale.spec_replicas),
            None
        );
    }
}
