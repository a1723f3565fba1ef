//! MutatingAdmissionPolicy: CEL expressions that mutate objects during admission.

use serde_json::Value;

use super::{GROUP, PACKAGE, default_match_resources, policy_cells, policy_columns};
use crate::defaults::{child, default};
use crate::kinds::row::{Row, grouped};
use crate::kinds::rules::{Errors, Rules};
use crate::table::Column;
use crate::validate::admission;

pub static ROW: Row = Row {
    categories: &["api-extensions"],
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "MutatingAdmissionPolicy",
        "mutatingadmissionpolicies",
        "mutatingadmissionpolicy",
        "/registry/admissionregistration.k8s.io/mutatingadmissionpolicies",
        &MutatingAdmissionPolicy,
    )
};

struct MutatingAdmissionPolicy;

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
