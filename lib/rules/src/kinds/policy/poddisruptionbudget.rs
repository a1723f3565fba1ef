//! PodDisruptionBudget: limits how many of an application's pods can be unavailable because of voluntary disruptions.

use serde_json::{Value, json};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, metadata, name, not_negative};

use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::number;

const COUNTS: [&str; 4] = [
    "disruptionsAllowed",
    "currentHealthy",
    "desiredHealthy",
    "expectedPods",
];

pub(in crate::kinds) struct PodDisruptionBudget;

impl Rules for PodDisruptionBudget {
    fn tracks_generation(&self) -> bool {
        true
    }

    fn requires_resource_version(&self) -> bool {
        true
    }

    /// Returns the status of a new PodDisruptionBudget. It allows no disruptions until the disruption controller has
    /// computed the real status.
    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(
            json!({"disruptionsAllowed": 0, "currentHealthy": 0, "desiredHealthy": 0, "expectedPods": 0}),
        )
    }

    fn field_formats(&self) -> FieldFormats {
        const FORMATS: FieldFormats = &[
            (
                "spec.unhealthyPodEvictionPolicy",
                FieldFormat::OneOf(&["AlwaysAllow", "IfHealthyBudget"]),
            ),
            ("status.conditions", FieldFormat::CONDITIONS),
        ];
        FORMATS
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        name::path_segment(name)
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        if !spec["minAvailable"].is_null() && !spec["maxUnavailable"].is_null() {
            let detail = "minAvailable and maxUnavailable cannot be both set";
            errors.push(FieldError::invalid("spec", spec.clone(), detail));
        }
        for field in ["minAvailable", "maxUnavailable"] {
            check_int_or_percent(spec, field, errors);
        }
        metadata::selector(&spec["selector"], "spec.selector", errors);
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        not_negative(&new["status"], "status", &COUNTS, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text(
                "Min Available",
                "The minimum number of pods that must be available.",
            ),
            Column::text(
                "Max Unavailable",
                "The maximum number of pods that may be unavailable.",
            ),
            Column::integer(
                "Allowed Disruptions",
                "The number of pods that may currently be evicted.",
            ),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let amount = |field: &str| match &object["spec"][field] {
            Value::Null => "N/A".into(),
            Value::String(percent) => percent.as_str().into(),
            number => Value::String(number.to_string()),
        };
        vec![
            meta::name(object).into(),
            amount("minAvailable"),
            amount("maxUnavailable"),
            number(&object["status"], "disruptionsAllowed").into(),
            age(object, now),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["poddisruptionbudgets", "poddisruptionbudgets/status"],
            edit: &["poddisruptionbudgets"],
            ..Grants::default()
        }
    }
}

/// Validates a PodDisruptionBudget's `minAvailable` or `maxUnavailable`. The value must be a non-negative number of
/// pods, or a percentage of at most 100.
fn check_int_or_percent(spec: &Value, field: &str, errors: &mut Errors) {
    let path = format!("spec.{field}");
    let Value::String(amount) = &spec[field] else {
        not_negative(spec, "spec", &[field], errors);
        return;
    };
    let problems = name::percent(amount);
    let percentage: u64 = amount.trim_end_matches('%').parse().unwrap_or(u64::MAX);
    if problems.is_empty() && percentage > 100 {
        let detail = "must not be greater than 100%";
        errors.push(FieldError::invalid(path.clone(), amount.as_str(), detail));
    }
    for problem in problems {
        errors.push(FieldError::invalid(path.clone(), amount.as_str(), problem));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn validation_errors(spec: Value) -> Vec<String> {
        let budget = json!({"metadata": {"name": "a", "namespace": "b"}, "spec": spec});
        let errors = crate::validate::create(trireme_model::kinds::POD_DISRUPTION_BUDGET, &budget);
        errors.iter().map(FieldError::to_string).collect()
    }

    #[test]
    fn budget_has_one_valid_number_or_percentage() {
        let selector = json!({"matchLabels": {"app": "web"}});
        for valid in [
            json!({"selector": selector, "minAvailable": 2}),
            json!({"selector": selector, "maxUnavailable": "100%"}),
            json!({"selector": selector, "unhealthyPodEvictionPolicy": "AlwaysAllow"}),
            json!({}),
        ] {
            assert_eq!(validation_errors(valid), [""; 0]);
        }
        for (invalid, field) in [
            (json!({"minAvailable": 1, "maxUnavailable": 1}), "spec: "),
            (json!({"minAvailable": -1}), "spec.minAvailable: "),
            (json!({"minAvailable": "101%"}), "spec.minAvailable: "),
            (json!({"maxUnavailable": "many"}), "spec.maxUnavailable: "),
            (
                json!({"unhealthyPodEvictionPolicy": "Never"}),
                "spec.unhealthyPodEvictionPolicy: ",
            ),
        ] {
            let found = validation_errors(invalid);
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].starts_with(field), "{found:?}");
        }
    }

    #[test]
    fn table_shows_budget_as_specified() {
        let object = json!({"metadata": {"name": "web"}, "spec": {"maxUnavailable": 1},
            "status": {"disruptionsAllowed": 1}});
        let cells = PodDisruptionBudget.cells(&object, jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(
            cells[..4],
            [json!("web"), json!("N/A"), json!("1"), json!(1)]
        );
    }
}
