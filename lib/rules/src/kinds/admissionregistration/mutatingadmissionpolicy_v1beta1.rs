//! MutatingAdmissionPolicy in v1beta1, which has the same fields as v1.

use serde_json::Value;

use super::mutatingadmissionpolicy;
use crate::kinds::rules::Rules;
use crate::printing::Column;

pub(in crate::kinds) struct MutatingAdmissionPolicy;

impl Rules for MutatingAdmissionPolicy {
    fn columns(&self) -> Vec<Column<'_>> {
        mutatingadmissionpolicy::columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        mutatingadmissionpolicy::cells(object, now)
    }
}
