//! MutatingAdmissionPolicyBinding in v1beta1, which has the same fields as v1.

use serde_json::Value;

use super::{binding_cells, binding_columns};
use crate::kinds::rules::Rules;
use crate::printing::Column;

pub(in crate::kinds) struct MutatingAdmissionPolicyBinding;

impl Rules for MutatingAdmissionPolicyBinding {
    fn columns(&self) -> Vec<Column<'_>> {
        binding_columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        binding_cells(object, now)
    }
}
