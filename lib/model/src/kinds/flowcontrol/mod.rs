//! Kinds of the group `flowcontrol.apiserver.k8s.io` (API Priority and Fairness).

pub(super) mod flowschema;
pub(super) mod prioritylevelconfiguration;

use std::collections::BTreeSet;

use serde_json::Value;

use crate::flowcontrol;
use crate::kinds::Kind;
use crate::kinds::rules::Errors;
use crate::meta;
use crate::status::FieldError;
use crate::validate::{items, text};

const GROUP: &str = "flowcontrol.apiserver.k8s.io";

/// Validates that a FlowSchema or PriorityLevelConfiguration named `exempt` or `catch-all` keeps its built-in spec.
/// These objects are mandatory. Only `spec.exempt` of the `exempt` priority level may differ.
fn check_mandatory(kind: &Kind, object: &Value, errors: &mut Errors) {
    let name = meta::name(object);
    if !flowcontrol::is_mandatory(name) {
        return;
    }
    let fixed = flowcontrol::default_object(kind, name).unwrap_or_default();
    let mut spec = object["spec"].clone();
    let fixed = &fixed["spec"];
    // Administrators may change the nominal concurrency shares and the lendable percentage of the `exempt` priority
    // level.
    let is_exempt = fixed["exempt"].is_object();
    if is_exempt && spec["exempt"].is_object() {
        spec["exempt"] = fixed["exempt"].clone();
    }
    if spec != *fixed {
        let except = match is_exempt {
            true => " except the 'spec.exempt' field",
            false => "",
        };
        let detail = format!("spec of '{name}'{except} must equal the fixed value");
        errors.push(FieldError::invalid("spec", object["spec"].clone(), detail));
    }
}

fn check_conditions(object: &Value, errors: &mut Errors) {
    let conditions = items(&object["status"]["conditions"]);
    let mut seen = BTreeSet::new();
    for (index, condition) in conditions.iter().enumerate() {
        let path = format!("status.conditions[{index}].type");
        let condition_type = text(condition, "type");
        if !seen.insert(condition_type) {
            errors.push(FieldError::duplicate(path, condition_type));
        } else if condition_type.is_empty() {
            errors.push(FieldError::required(path, "must not be empty"));
        }
    }
}
