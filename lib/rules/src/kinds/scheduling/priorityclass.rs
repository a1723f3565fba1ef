//! PriorityClass: maps a name to a pod priority.

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::meta::{self, map_mut};
use trireme_model::status::{Errors, FieldError};

use crate::checks::check_immutable;
use crate::defaulting::default;
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;
use crate::printing::cells::{number, string};

/// The built-in PriorityClasses, as (name, priority, description).
pub const SYSTEM_CLASSES: [(&str, i64, &str); 2] = [
    (
        "system-cluster-critical",
        2_000_000_000,
        "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
    ),
    (
        "system-node-critical",
        2_000_001_000,
        "Used for system critical pods that must not be moved from their current node.",
    ),
];
const SYSTEM_PREFIX: &str = "system-";
/// The highest user-defined priority. Higher values are reserved for system classes.
const MAX_USER_PRIORITY: i64 = 1_000_000_000;

pub(in crate::kinds) struct PriorityClass;

impl Rules for PriorityClass {
    fn default(&self, object: &mut Value) {
        default(map_mut(object), "preemptionPolicy", "PreemptLowerPriority");
    }

    fn prepare_create(&self, object: &mut Value) {
        meta::set_generation(object, 1);
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let name = meta::name(object);
        let value = number(object, "value");
        if name.starts_with(SYSTEM_PREFIX) {
            if let Some(reason) = system_class_error(name, value, object["globalDefault"] == true) {
                let detail = format!(
                    "priority class names with '{SYSTEM_PREFIX}' prefix are reserved for system use only. error: {reason}"
                );
                errors.push(FieldError::forbidden("metadata.name", detail));
            }
        } else if value > MAX_USER_PRIORITY {
            let detail =
                format!("maximum allowed value of a user defined priority is {MAX_USER_PRIORITY}");
            errors.push(FieldError::forbidden("value", detail));
        }
        let policy = text(object, "preemptionPolicy");
        let policies = ["Never", "PreemptLowerPriority"];
        if !policies.contains(&policy) {
            errors.push(FieldError::not_supported(
                "preemptionPolicy",
                policy,
                &policies,
            ));
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        if number(new, "value") != number(old, "value") {
            let detail = "may not be changed in an update.";
            errors.push(FieldError::forbidden("value", detail));
        }
        let path = ["preemptionPolicy"];
        check_immutable(new, old, &path, "field is immutable", errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::integer("Value", "The priority of pods that use this class."),
            Column {
                cell_type: "boolean",
                ..Column::text(
                    "Global-Default",
                    "Whether this is the default class for pods that specify none.",
                )
            },
            Column::AGE,
            Column::text(
                "PreemptionPolicy",
                "Whether pods of this class can preempt lower-priority pods.",
            ),
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![
            meta::name(object).into(),
            number(object, "value").into(),
            (object["globalDefault"] == true).into(),
            age(object, now),
            string(object, "preemptionPolicy").into(),
        ]
    }
}

fn system_class_error(name: &str, value: i64, is_default: bool) -> Option<String> {
    let system = SYSTEM_CLASSES.iter().find(|(system, ..)| *system == name);
    match system {
        None => Some(format!("{name} is not a known system priority class")),
        Some((_, system, _)) if *system != value => {
            Some(format!("value of {name} PriorityClass must be {system}"))
        }
        Some(_) if is_default => Some(format!(
            "globalDefault of {name} PriorityClass must be false"
        )),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn class(name: &str, value: i64) -> Value {
        let mut class = json!({"metadata": {"name": name}, "value": value});
        PriorityClass.default(&mut class);
        class
    }

    fn invalid_fields(class: &Value) -> Vec<String> {
        let mut errors = Errors::new();
        PriorityClass.validate(class, &mut errors);
        errors.iter().map(|error| error.field.clone()).collect()
    }

    #[test]
    fn highest_priorities_are_reserved() {
        assert_eq!(invalid_fields(&class("gold", MAX_USER_PRIORITY)), [""; 0]);
        assert_eq!(
            invalid_fields(&class("gold", MAX_USER_PRIORITY + 1)),
            ["value"]
        );
        assert_eq!(invalid_fields(&class("system-mine", 1)), ["metadata.name"]);
        for (name, value, _) in SYSTEM_CLASSES {
            assert_eq!(invalid_fields(&class(name, value)), [""; 0]);
            assert_eq!(invalid_fields(&class(name, value - 1)), ["metadata.name"]);
        }
    }

    #[test]
    fn value_and_preemption_policy_are_immutable() {
        let old = class("gold", 5);
        let mut new = class("gold", 6);
        new["preemptionPolicy"] = "Never".into();
        let mut errors = Errors::new();
        PriorityClass.validate_update(&new, &old, &mut errors);
        let fields: Vec<&str> = errors.iter().map(|error| error.field.as_str()).collect();
        assert_eq!(fields, ["value", "preemptionPolicy"]);
        new = class("gold", 5);
        new["globalDefault"] = true.into();
        errors.clear();
        PriorityClass.validate_update(&new, &old, &mut errors);
        assert_eq!(errors, []);
    }
}
