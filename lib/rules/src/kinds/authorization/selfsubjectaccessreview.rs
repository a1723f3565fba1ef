//! SelfSubjectAccessReview: checks whether the requesting user may perform an action.

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::metadata;

use crate::kinds::rules::Rules;

pub(in crate::kinds) struct SelfSubjectAccessReview;

impl Rules for SelfSubjectAccessReview {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        check_attributes(&object["spec"], errors);
    }
}

/// Validates that exactly one of `resourceAttributes` and `nonResourceAttributes` is set.
pub(super) fn check_attributes(spec: &Value, errors: &mut Errors) {
    let resource = &spec["resourceAttributes"];
    let path = &spec["nonResourceAttributes"];
    if !resource.is_null() && !path.is_null() {
        let detail = "cannot be specified in combination with resourceAttributes";
        errors.push(FieldError::invalid(
            "spec.nonResourceAttributes",
            path.clone(),
            detail,
        ));
    }
    if resource.is_null() && path.is_null() {
        let detail = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
        errors.push(FieldError::invalid(
            "spec.resourceAttributes",
            Value::Null,
            detail,
        ));
    }
    check_selectors(spec, errors);
}

/// Validates the `fieldSelector` and `labelSelector` of an access review. Each must have either `rawSelector` or
/// `requirements`. The error messages are copied from Kubernetes, including their grammatical mistakes.
pub(super) fn check_selectors(spec: &Value, errors: &mut Errors) {
    for field in ["fieldSelector", "labelSelector"] {
        let selector = &spec["resourceAttributes"][field];
        let path = format!("spec.resourceAttributes.{field}");
        let raw = text(selector, "rawSelector");
        let requirements = items(&selector["requirements"]);
        if !selector.is_null() && raw.is_empty() && requirements.is_empty() {
            let detail =
                format!("when {path} is specified, requirements or rawSelector is required");
            errors.push(FieldError::required(format!("{path}.requirements"), detail));
        } else if !raw.is_empty() && !requirements.is_empty() {
            let detail = "may not specified at the same time as requirements";
            errors.push(FieldError::invalid(
                format!("{path}.rawSelector"),
                raw,
                detail,
            ));
        }

        if field == "labelSelector" {
            let mut selector_errors = Errors::new();
            metadata::selector(
                &json!({"matchExpressions": requirements}),
                &path,
                &mut selector_errors,
            );
            // Drop the validation errors about unknown selector operators, because later Kubernetes releases may add
            // operators. Authorization ignores a requirement that has an unknown operator.
            selector_errors.retain(|error| !error.field.ends_with(".operator"));
            errors.extend(selector_errors.into_iter().map(|error| FieldError {
                field: error.field.replace("matchExpressions", "requirements"),
                ..error
            }));
        }
    }
}
