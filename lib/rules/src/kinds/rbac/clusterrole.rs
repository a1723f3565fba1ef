//! ClusterRole: RBAC permissions that can be granted cluster-wide or in the namespace of a RoleBinding.

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{metadata, name};

use super::rule;
use crate::kinds::rules::Rules;

pub(in crate::kinds) struct ClusterRole;

impl Rules for ClusterRole {
    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        name::path_segment(name)
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        rule::check(object, false, errors);
        let aggregation = &object["aggregationRule"];
        if !aggregation.is_null() {
            let selectors = items(&aggregation["clusterRoleSelectors"]);
            if selectors.is_empty() {
                let detail =
                    "at least one clusterRoleSelector required if aggregationRule is non-nil";
                errors.push(FieldError::required(
                    "aggregationRule.clusterRoleSelectors",
                    detail,
                ));
            }
            for (index, selector) in selectors.iter().enumerate() {
                metadata::selector(
                    selector,
                    &format!("aggregationRule.clusterRoleSelectors[{index}]"),
                    errors,
                );
            }
        }
    }
}
