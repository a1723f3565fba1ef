//! MutatingAdmissionPolicy in v1beta1, which has the same fields as v1.

use serde_json::Value;

use super::{GROUP, mutatingadmissionpolicy};
use crate::kinds::row::{Row, grouped};
use crate::kinds::rules::Rules;
use crate::table::Column;

pub static ROW: Row = Row {
    version: "v1beta1",
    categories: &["api-extensions"],
    namespaced: false,
    stored: Some(&mutatingadmissionpolicy::ROW),
    ..grouped(
        GROUP,
        "io.k8s.api.admissionregistration.v1beta1",
        "MutatingAdmissionPolicy",
        "mutatingadmissionpolicies",
        "mutatingadmissionpolicy",
        "/registry/admissionregistration.k8s.io/mutatingadmissionpolicies",
        &MutatingAdmissionPolicy,
    )
};

struct MutatingAdmissionPolicy;

impl Rules for MutatingAdmissionPolicy {
    fn columns(&self) -> Vec<Column<'_>> {
        mutatingadmissionpolicy::columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        mutatingadmissionpolicy::cells(object, now)
    }
}
