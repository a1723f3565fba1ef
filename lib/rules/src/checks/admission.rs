//! Validation of webhook configurations, admission policies and their bindings.

mod policy;
mod rules;

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{metadata, name};

use super::webhook;
use crate::policy_expression::{Declarations, ExpectedType, VariableTypes, compile};
pub(crate) use policy::{actions, binding, mutating_policy, validating_policy};

const FAILURE_POLICIES: [&str; 2] = ["Fail", "Ignore"];
const MATCH_POLICIES: [&str; 2] = ["Equivalent", "Exact"];
const REINVOCATION_POLICIES: [&str; 2] = ["IfNeeded", "Never"];
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const SIDE_EFFECTS: [&str; 2] = ["None", "NoneOnDryRun"];
/// Maximum `timeoutSeconds` of a webhook.
const MAX_TIMEOUT_SECONDS: i64 = 30;
/// Maximum number of match conditions of a webhook or policy.
const MAX_MATCH_CONDITIONS: usize = 64;

/// Validates the `webhooks` of a validating or mutating webhook configuration. Match conditions that are unchanged from
/// `old` are not validated again.
pub(crate) fn webhooks(object: &Value, old: Option<&Value>, errors: &mut Errors) {
    let mut names = BTreeSet::new();
    for (index, webhook) in items(&object["webhooks"]).iter().enumerate() {
        let path = format!("webhooks[{index}]");
        let name = text(webhook, "name");
        if !name.is_empty() && !names.insert(name) {
            errors.push(FieldError::duplicate(format!("{path}.name"), name));
        }
        let before = old.map(|old| &old["webhooks"][index]["matchConditions"]);
        let same = before.is_some_and(|before| *before == webhook["matchConditions"]);
        check_webhook(webhook, &path, same, errors);
    }
}

fn check_webhook(hook: &Value, path: &str, same_conditions: bool, errors: &mut Errors) {
    check_webhook_name(text(hook, "name"), &format!("{path}.name"), errors);
    for (index, rule) in items(&hook["rules"]).iter().enumerate() {
        rules::rule(rule, &format!("{path}.rules[{index}]"), errors);
    }
    for (field, allowed) in [
        ("failurePolicy", FAILURE_POLICIES),
        ("matchPolicy", MATCH_POLICIES),
        ("reinvocationPolicy", REINVOCATION_POLICIES),
    ] {
        optional_one_of(hook, path, field, &allowed, errors);
    }

    match text(hook, "sideEffects") {
        "" => {
            let detail = format!("must specify one of {}", SIDE_EFFECTS.join(", "));
            errors.push(FieldError::required(format!("{path}.sideEffects"), detail));
        }
        _ => optional_one_of(hook, path, "sideEffects", &SIDE_EFFECTS, errors),
    }

    if let Some(seconds) = hook["timeoutSeconds"].as_i64()
        && !(1..=MAX_TIMEOUT_SECONDS).contains(&seconds)
    {
        let detail = "the timeout value must be between 1 and 30 seconds";
        errors.push(FieldError::invalid(
            format!("{path}.timeoutSeconds"),
            seconds,
            detail,
        ));
    }

    for field in ["namespaceSelector", "objectSelector"] {
        metadata::selector(&hook[field], &format!("{path}.{field}"), errors);
    }
    webhook::client(
        &hook["clientConfig"],
        &format!("{path}.clientConfig"),
        errors,
    );
    if !same_conditions {
        let declarations = Declarations {
            authorizer: true,
            ..Declarations::default()
        };
        let field_path = format!("{path}.matchConditions");
        conditions(
            &hook["matchConditions"],
            declarations,
            &VariableTypes::default(),
            &field_path,
            errors,
        );
    }
    let versions = format!("{path}.admissionReviewVersions");
    review_versions(&hook["admissionReviewVersions"], &versions, errors);
}

/// Reports an error if an optional field is set to a value that is not in `allowed`.
fn optional_one_of(value: &Value, path: &str, field: &str, allowed: &[&str], errors: &mut Errors) {
    let input = text(value, field);
    if !value[field].is_null() && !allowed.contains(&input) {
        let path = format!("{path}.{field}");
        errors.push(FieldError::not_supported(path, input, allowed));
    }
}

/// Checks that a webhook name, which appears in denial messages, is a fully qualified domain name.
fn check_webhook_name(input: &str, path: &str, errors: &mut Errors) {
    let messages = name::subdomain(input);
    if input.is_empty() {
        errors.push(FieldError::required(path, ""));
    } else if !messages.is_empty() {
        errors.push(FieldError::invalid(path, input, messages.join(",")));
    } else if input.split('.').count() < 3 {
        let detail = "should be a domain with at least three segments separated by dots";
        errors.push(FieldError::invalid(path, input, detail));
    }
}

fn review_versions(versions: &Value, path: &str, errors: &mut Errors) {
    let all = items(versions);
    let accepted = REVIEW_VERSIONS.join(", ");
    if all.is_empty() {
        let detail = format!("must specify one of {accepted}");
        return errors.push(FieldError::required(path, detail));
    }
    let mut seen = BTreeSet::new();
    for (index, version) in all.iter().enumerate() {
        let version = version.as_str().unwrap_or_default();
        let path = format!("{path}[{index}]");
        if !seen.insert(version) {
            errors.push(FieldError::invalid(path, version, "duplicate version"));
            continue;
        }
        for message in name::label_1035(version) {
            errors.push(FieldError::invalid(path.as_str(), version, message));
        }
    }
    if !REVIEW_VERSIONS.iter().any(|version| seen.contains(version)) {
        let detail = format!("must include at least one of {accepted}");
        errors.push(FieldError::invalid(path, versions.clone(), detail));
    }
}

/// Validates the `matchConditions` of a webhook or policy.
fn conditions(
    conditions: &Value,
    declarations: Declarations,
    variables: &VariableTypes,
    path: &str,
    errors: &mut Errors,
) {
    let all = items(conditions);
    if all.len() > MAX_MATCH_CONDITIONS {
        errors.push(FieldError::too_many(path, all.len(), MAX_MATCH_CONDITIONS));
    }
    let mut names = BTreeSet::new();
    for (index, condition) in all.iter().enumerate() {
        let path = format!("{path}[{index}]");
        let expression = Expression {
            declarations,
            variables,
            expected_type: ExpectedType::Bool,
        };
        expression.check(condition, "expression", &path, "", errors);
        let name = text(condition, "name");
        let field_path = format!("{path}.name");
        if name.is_empty() {
            errors.push(FieldError::required(field_path, ""));
            continue;
        }
        for message in name::qualified(name) {
            errors.push(FieldError::invalid(field_path.as_str(), name, message));
        }
        if !names.insert(name) {
            errors.push(FieldError::duplicate(field_path, name));
        }
    }
}

/// The context in which a CEL expression is compiled: the names that it may use and the type that it must return.
struct Expression<'a> {
    declarations: Declarations,
    variables: &'a VariableTypes,
    expected_type: ExpectedType,
}

impl Expression<'_> {
    /// Compiles the required expression in `field`. `required_detail` is the error detail if the expression is empty.
    fn check(
        &self,
        value: &Value,
        field: &str,
        path: &str,
        required_detail: &str,
        errors: &mut Errors,
    ) {
        let source = text(value, field);
        let path = format!("{path}.{field}");
        if source.trim().is_empty() {
            return errors.push(FieldError::required(path, required_detail));
        }
        if let Err(error) = compile(
            source,
            self.declarations,
            self.variables,
            self.expected_type,
        ) {
            errors.push(FieldError::invalid(path, source, error.to_string()));
        }
    }
}

#[cfg(test)]
mod tests;
