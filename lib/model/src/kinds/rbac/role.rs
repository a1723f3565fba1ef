//! Role: RBAC permissions within one namespace.

use serde_json::Value;

use super::{GROUP, PACKAGE, rule};
use crate::kinds::row::{Row, grouped};
use crate::kinds::rules::{Errors, Grants, Rules};
use crate::validate::name;

pub static ROW: Row = grouped(
    GROUP,
    PACKAGE,
    "Role",
    "roles",
    "role",
    "/registry/rbac.authorization.k8s.io/roles",
    &Role,
);

struct Role;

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
