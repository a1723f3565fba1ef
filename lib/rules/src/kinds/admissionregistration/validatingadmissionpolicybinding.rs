//! ValidatingAdmissionPolicyBinding: binds a policy to resources and parameters.

use serde_json::Value;
use trireme_model::status::Errors;

use super::{binding_cells, binding_columns, default_match_resources};
use crate::checks::admission;
use crate::defaulting::child;
use crate::kinds::rules::Rules;
use crate::printing::Column;

pub(in crate::kinds) struct ValidatingAdmissionPolicyBinding;

impl Rules for ValidatingAdmissionPolicyBinding {
    fn default(&self, object: &mut Value) {
        default_match_resources(child(object, "spec"), "matchResources");
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        admission::binding(object, false, errors);
        admission::actions(&object["spec"], errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        binding_columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        binding_cells(object, now)
    }
}
