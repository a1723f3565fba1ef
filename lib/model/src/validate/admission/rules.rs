//! Validation of the rules that select requests for a webhook or admission policy.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{MATCH_POLICIES, optional_one_of};
use crate::status::FieldError;
use crate::validate::{Errors, items, metadata, name};

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const SCOPES: [&str; 3] = ["*", "Cluster", "Namespaced"];

/// Validates a `RuleWithOperations`.
pub(super) fn rule(rule: &Value, path: &str, errors: &mut Errors) {
    let operations = items(&rule["operations"]);
    check_wildcard_list(rule, path, "operations", "operations", errors);
    for (index, operation) in operations.iter().enumerate() {
        if !OPERATIONS.iter().any(|known| operation == known) {
            let path = format!("{path}.operations[{index}]");
            errors.push(FieldError::not_supported(
                path,
                operation.clone(),
                &OPERATIONS,
            ));
        }
    }
    check_wildcard_list(rule, path, "apiGroups", "API groups", errors);
    check_wildcard_list(rule, path, "apiVersions", "API versions", errors);
    for (index, version) in items(&rule["apiVersions"]).iter().enumerate() {
        if version == "" {
            let path = format!("{path}.apiVersions[{index}]");
            errors.push(FieldError::required(path, ""));
        }
    }
    resources(&rule["resources"], &format!("{path}.resources"), errors);
    optional_one_of(rule, path, "scope", &SCOPES, errors);
}

/// Checks that a list is not empty and that a `*` entry is its only entry.
fn check_wildcard_list(rule: &Value, path: &str, field: &str, what: &str, errors: &mut Errors) {
    let (all, path) = (items(&rule[field]), format!("{path}.{field}"));
    if all.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else if all.len() > 1 && all.iter().any(|one| one == "*") {
        let detail = format!("if '*' is present, must not specify other {what}");
        errors.push(FieldError::invalid(path, rule[field].clone(), detail));
    }
}

fn resources(list: &Value, path: &str, errors: &mut Errors) {
    let all: Vec<&str> = items(list)
        .iter()
        .map(|one| one.as_str().unwrap_or_default())
        .collect();
    if all.is_empty() {
        errors.push(FieldError::required(path, ""));
    }
    // Track the `resource/*` and `*/subresource` wildcards.
    let (mut wildcard_resources, mut wildcard_subresources) = (BTreeSet::new(), BTreeSet::new());
    for (index, one) in all.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if one.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }
        let Some((resource, part)) = one.split_once('/') else {
            continue;
        };
        if wildcard_resources.contains(resource) {
            let detail = format!("if '{resource}/*' is present, must not specify {one}");
            errors.push(FieldError::invalid(path.as_str(), *one, detail));
        }
        if wildcard_subresources.contains(part) {
            let detail = format!("if '*/{part}' is present, must not specify {one}");
            errors.push(FieldError::invalid(path.as_str(), *one, detail));
        }
        if part == "*" {
            wildcard_resources.insert(resource);
        }
        if resource == "*" {
            wildcard_subresources.insert(part);
        }
    }
    if all.len() > 1 && all.contains(&"*/*") {
        let detail = "if '*/*' is present, must not specify other resources";
        errors.push(FieldError::invalid(path, list.clone(), detail));
    }
    if all.contains(&"*") && all.iter().any(|one| *one != "*" && !one.contains('/')) {
        let detail = "if '*' is present, must not specify other resources without subresources";
        errors.push(FieldError::invalid(path, list.clone(), detail));
    }
}

/// Validates a policy's `matchConstraints` or a binding's `matchResources`.
pub(super) fn match_resources(resources: &Value, path: &str, errors: &mut Errors) {
    optional_one_of(resources, path, "matchPolicy", &MATCH_POLICIES, errors);
    for field in ["namespaceSelector", "objectSelector"] {
        metadata::selector(&resources[field], &format!("{path}.{field}"), errors);
    }
    for field in ["resourceRules", "excludeResourceRules"] {
        for (index, rule) in items(&resources[field]).iter().enumerate() {
            let path = format!("{path}.{field}[{index}]");
            resource_names(&rule["resourceNames"], &path, errors);
            self::rule(rule, &path, errors);
        }
    }
}

fn resource_names(names: &Value, path: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (index, given) in items(names).iter().enumerate() {
        let given = given.as_str().unwrap_or_default();
        let path = format!("{path}.resourceNames[{index}]");
        for message in name::path_segment(given) {
            errors.push(FieldError::invalid(path.as_str(), given, message));
        }
        if !seen.insert(given) {
            errors.push(FieldError::duplicate(path, given));
        }
    }
}
