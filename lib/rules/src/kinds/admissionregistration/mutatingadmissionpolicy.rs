//! MutatingAdmissionPolicy: CEL expressions that mutate objects during admission.

use serde_json::Value;
use trireme_model::status::Errors;

use super::{default_match_resources, policy_cells, policy_columns};
use crate::checks::admission;
use crate::defaulting::{child, default};
use crate::kinds::rules::Rules;
use crate::printing::Column;

pub(in crate::kinds) struct MutatingAdmissionPolicy;

pub(super) fn columns() -> Vec<Column<'static>> {
    policy_columns(Column::integer(
        "Mutations",
        "The number of mutations in the policy.",
    ))
}

pub(super) fn cells(object: &Value, now: jiff::Timestamp) -> Vec<Value> {
    policy_cells(object, "mutations", now)
}

impl Rules for MutatingAdmissionPolicy {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default(spec, "failurePolicy", "Fail");
        default_match_resources(spec, "matchConstraints");
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        admission::mutating_policy(object, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        cells(object, now)
    }
}
