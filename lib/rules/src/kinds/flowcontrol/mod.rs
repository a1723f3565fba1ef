//! Kinds of the group `flowcontrol.apiserver.k8s.io` (API Priority and Fairness).

pub(super) mod flowschema;
pub(super) mod prioritylevelconfiguration;

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::kinds::Kind;
use trireme_model::status::{Errors, FieldError};
use trireme_model::{flowcontrol, meta};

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

#[cfg(test)]
mod tests {
    use crate::{defaults, validate};

    use trireme_model::flowcontrol::{default_object, objects};
    use trireme_model::kinds::{FLOW_SCHEMA, PRIORITY_LEVEL_CONFIGURATION};
    use trireme_model::meta;

    #[test]
    fn default_objects_are_valid_and_fully_defaulted() {
        for object in objects() {
            let kinds = [FLOW_SCHEMA, PRIORITY_LEVEL_CONFIGURATION];
            let kind = kinds
                .into_iter()
                .find(|kind| kind.kind() == meta::kind(&object));
            let kind = kind.unwrap();
            let mut complete = object.clone();
            defaults::apply(kind, &mut complete);
            assert_eq!(complete, object, "defaulting must not change the object");
            assert_eq!(validate::create(kind, &object), []);
            assert_eq!(default_object(kind, meta::name(&object)), Some(object));
        }
    }
}
