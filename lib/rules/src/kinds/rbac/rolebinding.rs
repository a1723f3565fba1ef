//! RoleBinding: grants a role to subjects within one namespace.

use serde_json::Value;
use trireme_model::status::Errors;
use trireme_model::validate::name;

use super::binding;
use crate::checks::check_immutable;
use crate::kinds::rules::{Grants, Rules};
use crate::printing::Column;

pub(in crate::kinds) struct RoleBinding;

impl Rules for RoleBinding {
    fn default(&self, object: &mut Value) {
        binding::default(object);
    }

    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        name::path_segment(name)
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        binding::check(object, true, errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(new, old, &["roleRef"], "cannot change roleRef", errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        binding::columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        binding::cells(object, now)
    }

    fn grants(&self) -> Grants {
        Grants {
            admin: &["rolebindings"],
            ..Grants::default()
        }
    }
}
