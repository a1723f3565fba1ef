//! ValidatingAdmissionPolicy: CEL expressions that validate requests during admission.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats};

use super::{default_match_resources, policy_cells, policy_columns};
use crate::checks::admission;
use crate::defaulting::{child, default};
use crate::kinds::rules::Rules;
use crate::printing::Column;

pub(in crate::kinds) struct ValidatingAdmissionPolicy;

fn columns() -> Vec<Column<'static>> {
    policy_columns(Column::integer(
        "Validations",
        "The number of validations in the policy.",
    ))
}

fn cells(object: &Value, now: jiff::Timestamp) -> Vec<Value> {
    policy_cells(object, "validations", now)
}

impl Rules for ValidatingAdmissionPolicy {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default(spec, "failurePolicy", "Fail");
        default_match_resources(spec, "matchConstraints");
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn field_formats(&self) -> FieldFormats {
        &[("status.conditions", FieldFormat::CONDITIONS)]
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        admission::validating_policy(object, errors);
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        let warnings = &new["status"]["typeChecking"]["expressionWarnings"];
        for (index, warning) in items(warnings).iter().enumerate() {
            let path = format!("status.typeChecking.expressionWarnings[{index}]");
            for field in ["warning", "fieldRef"] {
                if text(warning, field).trim().is_empty() {
                    errors.push(FieldError::required(format!("{path}.{field}"), ""));
                }
            }
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        cells(object, now)
    }
}
