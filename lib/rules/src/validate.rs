//! Validation of objects and updates. All errors are collected, each with its field path and the same message as
//! Kubernetes.
//!
//! Kind-specific rules are in `kinds/`. Checks that several kinds share are in `checks/`. Objects are expected to have
//! passed the schema check ([`crate::schema`]) and defaulting ([`crate::defaults`]). Other input still yields
//! well-formed errors, but they are less precise.

pub(crate) mod metadata;
#[cfg(test)]
mod tests;

pub use trireme_model::validate::name;

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::kinds::{self, Kind};
use trireme_model::status::{Errors, FieldError, FieldErrorKind};
use trireme_model::validate::{field_format, not_negative};
use trireme_model::{certificates, mirror_pod};

use crate::checks::{address, pod, pod_warnings};
use crate::expression_cost;
use crate::kinds::KindRules;

/// Validates a new object.
pub fn create(kind: &Kind, object: &Value) -> Vec<FieldError> {
    with_warnings(kind, object, None).0
}

/// Validates a new or updated object. Returns the errors and the warnings.
pub fn with_warnings(
    kind: &Kind,
    new: &Value,
    old: Option<&Value>,
) -> (Vec<FieldError>, Vec<String>) {
    if let Err(error) = expression_cost::check_regex_cost(kind, new, old) {
        return (vec![error], Vec::new());
    }
    let mut errors = Errors::new();
    match old {
        Some(old) => metadata::update(kind, new, old, &mut errors),
        None if kind.is_virtual() => {}
        None => {
            metadata::create(kind, new, &mut errors);
            kind.rules().validate_create(new, &mut errors);
        }
    }
    let mut warnings = kind.rules().validate_with_warnings(new, old, &mut errors);
    warnings.extend(crate::checks::unsupported_volumes::warnings(kind, new));
    warnings.extend(pod_warnings::warnings(kind, new, old));
    check_field_formats(kind, false, new, &mut errors);
    // Ignore errors that the stored object already has (ratcheting). Validation may have become stricter since the
    // object was stored, and it must still be possible to scale, label and delete the object. Custom resources do their
    // own ratcheting.
    if let Some(old) = old.filter(|_| !errors.is_empty() && !kind.is_custom()) {
        let mut existing = Errors::new();
        kind.rules().validate(old, &mut existing);
        check_field_formats(kind, false, old, &mut existing);
        remove_existing(&mut errors, &existing);
    }
    (errors, warnings)
}

/// Validates the content of an updated object, ignoring errors that the stored object already has.
pub(crate) fn ratcheted_errors(kind: &Kind, new: &Value, old: &Value, errors: &mut Errors) {
    let mut found = Errors::new();
    let mut existing = Errors::new();
    kind.rules().validate(new, &mut found);
    if !found.is_empty() {
        kind.rules().validate(old, &mut existing);
    }
    remove_existing(&mut found, &existing);
    errors.extend(found);
}

/// Removes from `errors` each error that also appears in `existing`, the errors of the stored object. Uses a set to
/// avoid comparing every pair.
fn remove_existing(errors: &mut Errors, existing: &[FieldError]) {
    fn key(error: &FieldError) -> (&str, FieldErrorKind, String, &str) {
        // A stored IP address or CIDR stays valid when an update moves it, for example by inserting a list item.
        let field = match address::is_strictness_error(error) {
            true => "",
            false => error.field.as_str(),
        };
        (field, error.kind, error.value.to_string(), &error.detail)
    }
    let existing: BTreeSet<_> = existing.iter().map(key).collect();
    errors.retain(|error| !existing.contains(&key(error)));
}

/// Checks that the object's fields have the formats that its kind requires, such as DNS label or IP address. If
/// `in_status` is true, checks only the fields under `status`. Otherwise checks all other fields.
fn check_field_formats(kind: &Kind, in_status: bool, object: &Value, errors: &mut Errors) {
    let all = kind.rules().field_formats().iter();
    let selected = all.filter(|(path, _)| path.starts_with("status.") == in_status);
    field_format::check(selected, object, "", errors);
}

/// Returns warnings about an object that is valid but probably not as intended.
pub fn warnings(kind: &Kind, object: &Value) -> Vec<String> {
    kind.rules().warnings(object)
}

/// Validates an updated object, including changes to immutable fields.
pub fn update(kind: &Kind, new: &Value, old: &Value) -> Vec<FieldError> {
    with_warnings(kind, new, Some(old)).0
}

/// Validates a status update. The rest of the object must already equal the stored one.
pub fn status_update(kind: &Kind, new: &Value, old: &Value) -> Vec<FieldError> {
    status_with_warnings(kind, new, old).0
}

/// Validates a status update. Returns the errors and the warnings.
pub fn status_with_warnings(
    kind: &Kind,
    new: &Value,
    old: &Value,
) -> (Vec<FieldError>, Vec<String>) {
    let mut errors = Errors::new();
    metadata::update(kind, new, old, &mut errors);
    let warnings = kind
        .rules()
        .validate_status_with_warnings(new, old, &mut errors);
    check_field_formats(kind, true, new, &mut errors);
    if !errors.is_empty() && !kind.is_custom() {
        let mut existing = Errors::new();
        kind.rules().validate_status(old, old, &mut existing);
        check_field_formats(kind, true, old, &mut existing);
        remove_existing(&mut errors, &existing);
    }
    (errors, warnings)
}

/// Validates an update through `pods/ephemeralcontainers`, which must not change existing ephemeral containers.
pub fn ephemeral_containers_update(new: &Value, old: &Value) -> Vec<FieldError> {
    if mirror_pod::is_mirror(old) {
        let detail = "static pods do not support ephemeral containers";
        return vec![FieldError::forbidden("", detail)];
    }
    let mut errors = Errors::new();
    metadata::update(kinds::POD, new, old, &mut errors);
    ratcheted_errors(kinds::POD, new, old, &mut errors);
    pod::ephemeral_update(new, old, &mut errors);
    errors
}

/// Validates an update through a CSR's `approval` subresource.
pub fn approval_update(new: &Value, old: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    metadata::update(kinds::CERTIFICATE_SIGNING_REQUEST, new, old, &mut errors);
    certificates::check_conditions(new, old, &mut errors);
    errors
}

/// Validates an `autoscaling/v1` Scale.
pub fn scale(scale: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    if text(&scale["metadata"], "name").is_empty() {
        errors.push(FieldError::required(
            "metadata.name",
            "name or generateName is required",
        ));
    }
    not_negative(&scale["spec"], "spec", &["replicas"], &mut errors);
    errors
}

/// Validates a `core/v1` Binding.
pub fn binding(binding: &Value) -> Vec<FieldError> {
    let mut errors = Errors::new();
    let kind = text(&binding["target"], "kind");
    if !kind.is_empty() && kind != "Node" {
        errors.push(FieldError::not_supported(
            "target.kind",
            kind,
            &["Node", "<empty>"],
        ));
    }
    if text(&binding["target"], "name").is_empty() {
        errors.push(FieldError::required("target.name", ""));
    }
    errors
}

/// Validates an `authentication.k8s.io/v1` TokenRequest.
pub fn token_request(request: &Value) -> Vec<FieldError> {
    /// Minimum token lifetime: ten minutes, as in Kubernetes.
    const MIN_SECONDS: i64 = 600;
    let mut errors = Errors::new();
    if let Some(seconds) = request["spec"]["expirationSeconds"].as_i64() {
        let path = "spec.expirationSeconds";
        if seconds < MIN_SECONDS {
            errors.push(FieldError::invalid(
                path,
                seconds,
                "may not specify a duration less than 10 minutes",
            ));
        } else if seconds > 1 << 32 {
            errors.push(FieldError::invalid(
                path,
                seconds,
                "may not specify a duration larger than 2^32 seconds",
            ));
        }
    }
    errors
}
