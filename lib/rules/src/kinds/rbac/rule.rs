//! Validation of the policy rules of Roles and ClusterRoles.

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::status::{Errors, FieldError};

/// Validates the `rules` of a Role or ClusterRole.
pub(super) fn check(object: &Value, namespaced: bool, errors: &mut Errors) {
    for (index, rule) in items(&object["rules"]).iter().enumerate() {
        self::rule(rule, namespaced, &format!("rules[{index}]"), errors);
    }
}

fn rule(rule: &Value, namespaced: bool, path: &str, errors: &mut Errors) {
    if items(&rule["verbs"]).is_empty() {
        errors.push(FieldError::required(
            format!("{path}.verbs"),
            "verbs must contain at least one value",
        ));
    }

    let urls = &rule["nonResourceURLs"];
    if !items(urls).is_empty() {
        let path = format!("{path}.nonResourceURLs");
        if namespaced {
            let detail = "namespaced rules cannot apply to non-resource URLs";
            errors.push(FieldError::invalid(path.clone(), urls.clone(), detail));
        }
        let others = ["apiGroups", "resources", "resourceNames"];
        if others
            .into_iter()
            .any(|field| !items(&rule[field]).is_empty())
        {
            let detail = "rules cannot apply to both regular resources and non-resource URLs";
            errors.push(FieldError::invalid(path, urls.clone(), detail));
        }
        return;
    }

    if items(&rule["apiGroups"]).is_empty() {
        let detail = "resource rules must supply at least one api group";
        errors.push(FieldError::required(format!("{path}.apiGroups"), detail));
    }
    if items(&rule["resources"]).is_empty() {
        let detail = "resource rules must supply at least one resource";
        errors.push(FieldError::required(format!("{path}.resources"), detail));
    }
}
