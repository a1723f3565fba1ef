//! Validation of the rules that select requests for a webhook or admission policy.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{metadata, name};

use super::{MATCH_POLICIES, optional_one_of};

const OPERATIONS: [&str; 5] = ["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];
const SCOPES: [&str; 3] = ["*", "Cluster", "Namespaced"];

/// Validates a `RuleWithOperations`.
pub(super) fn rule(rule: &Value, path: &str, errors: &mut Errors) {
    let operations = items(&rule["operations"]);
    check_wildcard_list(rule, path, "operations", "operations", errors);
    for (index, operation) in operations.iter().enumerate() {
        if !OPERATIONS.iter().any(|supported| operation == supported) {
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

/// Checks that a list is not empty, and that it has no other entries if it contains `*`.
fn check_wildcard_list(rule: &Value, path: &str, field: &str, noun: &str, errors: &mut Errors) {
    let all = items(&rule[field]);
    let path = format!("{path}.{field}");
    if all.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else if all.len() > 1 && all.iter().any(|entry| entry == "*") {
        let detail = format!("if '*' is present, must not specify other {noun}");
        errors.push(FieldError::invalid(path, rule[field].clone(), detail));
    }
}

fn resources(list: &Value, path: &str, errors: &mut Errors) {
    let all: Vec<&str> = items(list)
        .iter()
        .map(|entry| entry.as_str().unwrap_or_default())
        .collect();
    if all.is_empty() {
        errors.push(FieldError::required(path, ""));
    }

    // Record the `resource/*` and `*/subresource` wildcards seen so far, to reject later entries that a wildcard
    // already covers.
    let mut wildcard_resources = BTreeSet::new();
    let mut wildcard_subresources = BTreeSet::new();
    for (index, entry) in all.iter().enumerate() {
        let path = format!("{path}[{index}]");
        if entry.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }
        let Some((resource, subresource)) = entry.split_once('/') else {
            continue;
        };
        if wildcard_resources.contains(resource) {
            let detail = format!("if '{resource}/*' is present, must not specify {entry}");
            errors.push(FieldError::invalid(path.as_str(), *entry, detail));
        }
        if wildcard_subresources.contains(subresource) {
            let detail = format!("if '*/{subresource}' is present, must not specify {entry}");
            errors.push(FieldError::invalid(path.as_str(), *entry, detail));
        }
        if subresource == "*" {
            wildcard_resources.insert(resource);
        }
        if resource == "*" {
            wildcard_subresources.insert(subresource);
        }
    }

    if all.len() > 1 && all.contains(&"*/*") {
        let detail = "if '*/*' is present, must not specify other resources";
        errors.push(FieldError::invalid(path, list.clone(), detail));
    }
    if all.contains(&"*")
        && all
            .iter()
            .any(|entry| *entry != "*" && !entry.contains('/'))
    {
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
    for (index, resource_name) in items(names).iter().enumerate() {
        let resource_name = resource_name.as_str().unwrap_or_default();
        let path = format!("{path}.resourceNames[{index}]");
        for message in name::path_segment(resource_name) {
            errors.push(FieldError::invalid(path.as_str(), resource_name, message));
        }
        if !seen.insert(resource_name) {
            errors.push(FieldError::duplicate(path, resource_name));
        }
    }
}
