//! MutatingAdmissionPolicyBinding in v1beta1, which has the same fields as v1.

use serde_json::Value;

use super::{GROUP, binding_cells, binding_columns, mutatingadmissionpolicybinding};
use crate::kinds::row::{Row, grouped};
use crate::kinds::rules::Rules;
use crate::table::Column;

pub static ROW: Row = Row {
    version: "v1beta1",
    categories: &["api-extensions"],
    namespaced: false,
    stored: Some(&mutatingadmissionpolicybinding::ROW),
    ..grouped(
        GROUP,
        "io.k8s.api.admissionregistration.v1beta1",
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
        "mutatingadmissionpolicybinding",
        "/registry/admissionregistration.k8s.io/mutatingadmissionpolicybindings",
        &MutatingAdmissionPolicyBinding,
    )
};

struct MutatingAdmissionPolicyBinding;

impl Rules for MutatingAdmissionPolicyBinding {
    fn columns(&self) -> Vec<Column<'_>> {
        binding_columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        binding_cells(object, now)
    }
}
