//! Role: RBAC permissions within one namespace.

use serde_json::Value;
use trireme_model::status::Errors;
use trireme_model::validate::name;

use super::rule;
use crate::kinds::rules::{Grants, Rules};

pub(in crate::kinds) struct Role;

impl Rules for Role {
    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        name::path_segment(name)
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        rule::check(object, true, errors);
    }

    fn grants(&self) -> Grants {
        Grants {
            admin: &["roles"],
            ..Grants::default()
        }
    }
}
