//! MutatingAdmissionPolicyBinding: binds a policy to resources and parameters.

use serde_json::Value;

use super::{GROUP, PACKAGE, binding_cells, binding_columns, default_match_resources};
use crate::defaults::child;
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
        "MutatingAdmissionPolicyBinding",
        "mutatingadmissionpolicybindings",
        "mutatingadmissionpolicybinding",
        "/registry/admissionregistration.k8s.io/mutatingadmissionpolicybindings",
        &MutatingAdmissionPolicyBinding,
    )
};

struct MutatingAdmissionPolicyBinding;

impl Rules for MutatingAdmissionPolicyBinding {
    fn default(&self, object: &mut Value) {
        default_match_resources(child(object, "spec"), "matchResources");
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        admission::binding(object, true, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        binding_columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        binding_cells(object, now)
    }
}
