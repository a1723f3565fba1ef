//! Admission policies, and the bindings that bring them into force.

use std::collections::BTreeSet;

use serde_json::Value;

use super::rules::match_resources;
use super::{Expression, FAILURE_POLICIES, REINVOCATION_POLICIES, conditions};
use crate::admission::{Known, VariableTypes, Wanted};
use crate::meta;
use crate::status::FieldError;
use crate::validate::{Errors, items, metadata, name, one_of, text};

const REASONS: [&str; 4] = [
    "Forbidden",
    "Invalid",
    "RequestEntityTooLarge",
    "Unauthorized",
];
const PATCH_TYPES: [&str; 2] = ["ApplyConfiguration", "JSONPatch"];
const ACTIONS: [&str; 3] = ["Audit", "Deny", "Warn"];
const NOT_FOUND_ACTIONS: [&str; 2] = ["Allow", "Deny"];
/// What is deleted can no longer be changed, and who connects writes nothing.
const CHANGED: [&str; 2] = ["CREATE", "UPDATE"];
const NOTES_MAX: usize = 20;
/// Bytes of an expression for the audit.
const NOTE_MAX: usize = 5 * 1024;

/// What both sorts of policies have. Answers with what their expressions know.
fn policy(spec: &Value, makes: bool, errors: &mut Errors) -> (Known, VariableTypes) {
    one_of(spec, "spec", "failurePolicy", &FAILURE_POLICIES, errors);
    let known = Known {
        params: !spec["paramKind"].is_null(),
        authorizer: true,
        makes,
    };
    if known.params {
        param_kind(&spec["paramKind"], errors);
    }
    let constraints = &spec["matchConstraints"];
    let path = "spec.matchConstraints";
    if constraints.is_null() {
        errors.push(FieldError::required(path, ""));
    } else {
        match_resources(constraints, path, errors);
        if items(&constraints["resourceRules"]).is_empty() {
            errors.push(FieldError::required(format!("{path}.resourceRules"), ""));
        }
    }
    let variables = items(&spec["variables"]);
    let path = "spec.matchConditions";
    let mut all = VariableTypes::default();
    for variable in variables {
        all.add(known, variable);
    }
    conditions(&spec["matchConditions"], known, &all, path, errors);
    let mut earlier = VariableTypes::default();
    let mut names = BTreeSet::new();
    for (index, variable) in variables.iter().enumerate() {
        let path = format!("spec.variables[{index}]");
        let given = text(variable, "name");
        let place = format!("{path}.name");
        if given.is_empty() {
            errors.push(FieldError::required(place, "name is not specified"));
        } else if !is_identifier(given) {
            let why = "name is not a valid CEL identifier";
            errors.push(FieldError::invalid(place, given, why));
        } else if !names.insert(given) {
            errors.push(FieldError::duplicate(place, given));
        }
        // Each knows those before it.
        let expression = Expression {
            known,
            variables: &earlier,
            wanted: Wanted::Anything,
        };
        let missing = "expression is not specified";
        expression.check(variable, "expression", &path, missing, errors);
        earlier.add(known, variable);
    }
    (known, all)
}

fn is_identifier(text: &str) -> bool {
    let word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    text.chars().all(word) && !text.starts_with(|first: char| first.is_ascii_digit())
}

fn param_kind(kind: &Value, errors: &mut Errors) {
    let path = "spec.paramKind";
    let given = text(kind, "apiVersion");
    let place = format!("{path}.apiVersion");
    let (group, version) = given.split_once('/').unwrap_or(("", given));
    if given.is_empty() {
        errors.push(FieldError::required(place, ""));
    } else if version.contains('/') {
        let why = format!("unexpected GroupVersion string: {given}");
        errors.push(FieldError::invalid(place, given, why));
    } else if version.is_empty() {
        let why = "version must be specified";
        errors.push(FieldError::invalid(place, given, why));
    } else {
        let faults = match group {
            "" => Vec::new(),
            group => name::subdomain(group),
        };
        for (part, faults) in [(group, faults), (version, name::label_1035(version))] {
            if !faults.is_empty() {
                let place = place.as_str();
                errors.push(FieldError::invalid(place, part, faults.join(",")));
            }
        }
    }
    let given = text(kind, "kind");
    let faults = name::label_1035(&given.to_lowercase());
    if given.is_empty() {
        errors.push(FieldError::required(format!("{path}.kind"), ""));
    } else if !faults.is_empty() {
        let why = format!(
            "may have mixed case, but should otherwise match: {}",
            faults.join(",")
        );
        errors.push(FieldError::invalid(format!("{path}.kind"), given, why));
    }
}

pub(crate) fn validating_policy(object: &Value, errors: &mut Errors) {
    let spec = &object["spec"];
    let (known, variables) = policy(spec, false, errors);
    let (validations, notes) = (
        items(&spec["validations"]),
        items(&spec["auditAnnotations"]),
    );
    if validations.is_empty() && notes.is_empty() {
        let why = "validations or auditAnnotations must contain at least one item";
        for field in ["spec.validations", "spec.auditAnnotations"] {
            errors.push(FieldError::required(field, why));
        }
    }
    let expression = |known, wanted| Expression {
        known,
        variables: &variables,
        wanted,
    };
    for (index, validation) in validations.iter().enumerate() {
        let path = format!("spec.validations[{index}]");
        let missing = "expression is not specified";
        expression(known, Wanted::Bool).check(validation, "expression", &path, missing, errors);
        let (message, made) = (
            text(validation, "message"),
            text(validation, "messageExpression"),
        );
        if !made.is_empty() && made.trim().is_empty() {
            let (place, why) = (
                format!("{path}.messageExpression"),
                "must be non-empty if specified",
            );
            errors.push(FieldError::invalid(place, made, why));
        } else if !made.is_empty() {
            let known = Known {
                authorizer: false,
                ..known
            };
            let expression = expression(known, Wanted::Text);
            expression.check(validation, "messageExpression", &path, "", errors);
        }
        let place = format!("{path}.message");
        if !message.is_empty() && message.trim().is_empty() {
            let why = "message must be non-empty if specified";
            errors.push(FieldError::invalid(place, message, why));
        } else if message.trim().contains(['\n', '\r']) {
            let why = "message must not contain line breaks";
            errors.push(FieldError::invalid(place, message, why));
        }
        super::known(validation, &path, "reason", &REASONS, errors);
    }
    if notes.len() > NOTES_MAX {
        let why = format!("must not have more than {NOTES_MAX} auditAnnotations");
        let given = spec["auditAnnotations"].clone();
        errors.push(FieldError::invalid("spec.auditAnnotations", given, why));
    }
    let mut keys = BTreeSet::new();
    for (index, note) in notes.iter().enumerate() {
        let path = format!("spec.auditAnnotations[{index}]");
        let key = text(note, "key");
        let place = format!("{path}.key");
        let whole = format!("{}/{key}", meta::name(object));
        for fault in name::qualified(&whole) {
            errors.push(FieldError::invalid(place.as_str(), whole.as_str(), fault));
        }
        if !keys.insert(key) {
            errors.push(FieldError::duplicate(place, key));
        }
        if text(note, "valueExpression").trim().len() > NOTE_MAX {
            let why = format!("must not exceed {NOTE_MAX} bytes in length");
            errors.push(FieldError::required(format!("{path}.valueExpression"), why));
            continue;
        }
        let missing = "valueExpression is not specified";
        let expression = expression(known, Wanted::TextOrNull);
        expression.check(note, "valueExpression", &path, missing, errors);
    }
}

pub(crate) fn mutating_policy(object: &Value, errors: &mut Errors) {
    let spec = &object["spec"];
    let (known, variables) = policy(spec, true, errors);
    only_changes(&spec["matchConstraints"], "spec.matchConstraints", errors);
    let mutations = items(&spec["mutations"]);
    if mutations.is_empty() {
        let why = "mutations must contain at least one item";
        errors.push(FieldError::required("spec.mutations", why));
    }
    for (index, mutation) in mutations.iter().enumerate() {
        let path = format!("spec.mutations[{index}]");
        one_of(mutation, &path, "patchType", &PATCH_TYPES, errors);
        let patch_type = text(mutation, "patchType");
        let (field, other, wanted) = match patch_type {
            "JSONPatch" => ("jsonPatch", "applyConfiguration", Wanted::Patch),
            "ApplyConfiguration" => ("applyConfiguration", "jsonPatch", Wanted::Object),
            _ => continue,
        };
        if mutation[field].is_null() {
            let why = format!("must be specified when patchType is {patch_type}");
            errors.push(FieldError::required(format!("{path}.{field}"), why));
        } else {
            let expression = Expression {
                known,
                variables: &variables,
                wanted,
            };
            let path = format!("{path}.{field}");
            expression.check(&mutation[field], "expression", &path, "", errors);
        }
        if !mutation[other].is_null() {
            let why = format!("must not be specified when patchType is {patch_type}");
            let given = format!("{{{other}}}");
            errors.push(FieldError::invalid(format!("{path}.{other}"), given, why));
        }
    }
    let allowed = &REINVOCATION_POLICIES;
    one_of(spec, "spec", "reinvocationPolicy", allowed, errors);
}

fn only_changes(resources: &Value, path: &str, errors: &mut Errors) {
    for rule in items(&resources["resourceRules"]) {
        for operation in items(&rule["operations"]) {
            if !CHANGED.iter().any(|known| operation == known) {
                let path = format!("{path}.resourceRules.operations");
                errors.push(FieldError::not_supported(path, operation.clone(), &CHANGED));
            }
        }
    }
}

/// Faults of a binding, of a policy that changes objects or of one that refuses them.
pub(crate) fn binding(object: &Value, changes: bool, errors: &mut Errors) {
    let spec = &object["spec"];
    let policy = text(spec, "policyName");
    if policy.is_empty() {
        errors.push(FieldError::required("spec.policyName", ""));
    } else {
        for fault in name::subdomain(policy) {
            errors.push(FieldError::invalid("spec.policyName", policy, fault));
        }
    }
    param_ref(&spec["paramRef"], errors);
    let resources = &spec["matchResources"];
    if !resources.is_null() {
        match_resources(resources, "spec.matchResources", errors);
        if changes {
            only_changes(resources, "spec.matchResources", errors);
        }
    }
}

fn param_ref(reference: &Value, errors: &mut Errors) {
    if reference.is_null() {
        return;
    }
    let path = "spec.paramRef";
    let given = text(reference, "name");
    let selector = &reference["selector"];
    for fault in name::path_segment(given) {
        errors.push(FieldError::invalid(format!("{path}.name"), given, fault));
    }
    match (given.is_empty(), selector.is_null()) {
        (true, true) => {
            let why = "one of name or selector must be specified";
            errors.push(FieldError::required(path, why));
        }
        (false, false) => {
            let why = "name and selector are mutually exclusive";
            for field in ["name", "selector"] {
                errors.push(FieldError::forbidden(format!("{path}.{field}"), why));
            }
        }
        _ => {}
    }
    metadata::selector(selector, &format!("{path}.selector"), errors);
    let (field, allowed) = ("parameterNotFoundAction", &NOT_FOUND_ACTIONS);
    one_of(reference, path, field, allowed, errors);
}

/// `validationActions` of a binding.
pub(crate) fn actions(spec: &Value, errors: &mut Errors) {
    let (path, given) = ("spec.validationActions", &spec["validationActions"]);
    let mut seen = BTreeSet::new();
    for (index, action) in items(given).iter().enumerate() {
        let path = format!("{path}[{index}]");
        let action = action.as_str().unwrap_or_default();
        if !ACTIONS.contains(&action) {
            errors.push(FieldError::not_supported(path.as_str(), action, &ACTIONS));
        }
        if !seen.insert(action) {
            errors.push(FieldError::duplicate(path, action));
        }
    }
    if seen.contains("Deny") && seen.contains("Warn") {
        let why = "must not contain both Deny and Warn (repeating the same validation failure information in the API \
                   response and headers serves no purpose)";
        errors.push(FieldError::invalid(path, given.clone(), why));
    }
    if seen.is_empty() {
        let why = "at least one validation action is required";
        errors.push(FieldError::required(path, why));
    }
}
