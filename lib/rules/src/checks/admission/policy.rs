//! Validation of admission policies and their bindings.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{metadata, name, one_of};

use super::rules::match_resources;
use super::{Expression, FAILURE_POLICIES, REINVOCATION_POLICIES, conditions};
use crate::policy_expression::{Declarations, ExpectedType, VariableTypes};

const REASONS: [&str; 4] = [
    "Forbidden",
    "Invalid",
    "RequestEntityTooLarge",
    "Unauthorized",
];
const PATCH_TYPES: [&str; 2] = ["ApplyConfiguration", "JSONPatch"];
const ACTIONS: [&str; 3] = ["Audit", "Deny", "Warn"];
const NOT_FOUND_ACTIONS: [&str; 2] = ["Allow", "Deny"];
/// The operations that a mutating policy may match. DELETE and CONNECT requests write no object.
const MUTABLE_OPERATIONS: [&str; 2] = ["CREATE", "UPDATE"];
const MAX_AUDIT_ANNOTATIONS: usize = 20;
/// Maximum length of an audit annotation's `valueExpression`.
const MAX_VALUE_EXPRESSION_BYTES: usize = 5 * 1024;

/// Validates the fields that ValidatingAdmissionPolicy and MutatingAdmissionPolicy share. Returns the CEL declarations
/// and variable types that are needed to compile the policy's other expressions.
fn policy(spec: &Value, is_mutating: bool, errors: &mut Errors) -> (Declarations, VariableTypes) {
    one_of(spec, "spec", "failurePolicy", &FAILURE_POLICIES, errors);
    let declarations = Declarations {
        params: !spec["paramKind"].is_null(),
        authorizer: true,
        patch_types: is_mutating,
    };
    if declarations.params {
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
        all.add(declarations, variable);
    }

    conditions(&spec["matchConditions"], declarations, &all, path, errors);
    let mut earlier = VariableTypes::default();
    let mut names = BTreeSet::new();
    for (index, variable) in variables.iter().enumerate() {
        let path = format!("spec.variables[{index}]");
        let input = text(variable, "name");
        let field_path = format!("{path}.name");
        if input.is_empty() {
            errors.push(FieldError::required(field_path, "name is not specified"));
        } else if !is_identifier(input) {
            let detail = "name is not a valid CEL identifier";
            errors.push(FieldError::invalid(field_path, input, detail));
        } else if !names.insert(input) {
            errors.push(FieldError::duplicate(field_path, input));
        }
        // A policy variable's expression can refer only to the variables that are declared before it.
        let expression = Expression {
            declarations,
            variables: &earlier,
            expected_type: ExpectedType::Any,
        };
        let required_detail = "expression is not specified";
        expression.check(variable, "expression", &path, required_detail, errors);
        earlier.add(declarations, variable);
    }
    (declarations, all)
}

fn is_identifier(text: &str) -> bool {
    let is_word_character = |character: char| character.is_ascii_alphanumeric() || character == '_';
    text.chars().all(is_word_character) && !text.starts_with(|first: char| first.is_ascii_digit())
}

fn param_kind(kind: &Value, errors: &mut Errors) {
    let path = "spec.paramKind";
    let input = text(kind, "apiVersion");
    let field_path = format!("{path}.apiVersion");
    let (group, version) = input.split_once('/').unwrap_or(("", input));
    if input.is_empty() {
        errors.push(FieldError::required(field_path, ""));
    } else if version.contains('/') {
        let detail = format!("unexpected GroupVersion string: {input}");
        errors.push(FieldError::invalid(field_path, input, detail));
    } else if version.is_empty() {
        let detail = "version must be specified";
        errors.push(FieldError::invalid(field_path, input, detail));
    } else {
        let messages = match group {
            "" => Vec::new(),
            group => name::subdomain(group),
        };
        for (part, messages) in [(group, messages), (version, name::label_1035(version))] {
            if !messages.is_empty() {
                let field_path = field_path.as_str();
                errors.push(FieldError::invalid(field_path, part, messages.join(",")));
            }
        }
    }

    let input = text(kind, "kind");
    let messages = name::label_1035(&input.to_lowercase());
    if input.is_empty() {
        errors.push(FieldError::required(format!("{path}.kind"), ""));
    } else if !messages.is_empty() {
        let detail = format!(
            "may have mixed case, but should otherwise match: {}",
            messages.join(",")
        );
        errors.push(FieldError::invalid(format!("{path}.kind"), input, detail));
    }
}

pub(crate) fn validating_policy(object: &Value, errors: &mut Errors) {
    let spec = &object["spec"];
    let (declarations, variables) = policy(spec, false, errors);
    let validations = items(&spec["validations"]);
    let annotations = items(&spec["auditAnnotations"]);
    if validations.is_empty() && annotations.is_empty() {
        let detail = "validations or auditAnnotations must contain at least one item";
        for field in ["spec.validations", "spec.auditAnnotations"] {
            errors.push(FieldError::required(field, detail));
        }
    }

    let expression = |declarations, expected_type| Expression {
        declarations,
        variables: &variables,
        expected_type,
    };
    for (index, validation) in validations.iter().enumerate() {
        let path = format!("spec.validations[{index}]");
        let required_detail = "expression is not specified";
        expression(declarations, ExpectedType::Bool).check(
            validation,
            "expression",
            &path,
            required_detail,
            errors,
        );

        let message = text(validation, "message");
        let message_expression = text(validation, "messageExpression");
        if !message_expression.is_empty() && message_expression.trim().is_empty() {
            let field_path = format!("{path}.messageExpression");
            let detail = "must be non-empty if specified";
            errors.push(FieldError::invalid(field_path, message_expression, detail));
        } else if !message_expression.is_empty() {
            let declarations = Declarations {
                authorizer: false,
                ..declarations
            };
            let expression = expression(declarations, ExpectedType::Text);
            expression.check(validation, "messageExpression", &path, "", errors);
        }

        let field_path = format!("{path}.message");
        if !message.is_empty() && message.trim().is_empty() {
            let detail = "message must be non-empty if specified";
            errors.push(FieldError::invalid(field_path, message, detail));
        } else if message.trim().contains(['\n', '\r']) {
            let detail = "message must not contain line breaks";
            errors.push(FieldError::invalid(field_path, message, detail));
        }
        super::optional_one_of(validation, &path, "reason", &REASONS, errors);
    }

    if annotations.len() > MAX_AUDIT_ANNOTATIONS {
        let detail = format!("must not have more than {MAX_AUDIT_ANNOTATIONS} auditAnnotations");
        let input = spec["auditAnnotations"].clone();
        errors.push(FieldError::invalid("spec.auditAnnotations", input, detail));
    }

    let mut keys = BTreeSet::new();
    for (index, annotation) in annotations.iter().enumerate() {
        let path = format!("spec.auditAnnotations[{index}]");
        let key = text(annotation, "key");
        let field_path = format!("{path}.key");
        let qualified_key = format!("{}/{key}", meta::name(object));
        for reason in name::qualified(&qualified_key) {
            errors.push(FieldError::invalid(
                field_path.as_str(),
                qualified_key.as_str(),
                reason,
            ));
        }

        if !keys.insert(key) {
            errors.push(FieldError::duplicate(field_path, key));
        }
        if text(annotation, "valueExpression").trim().len() > MAX_VALUE_EXPRESSION_BYTES {
            let detail = format!("must not exceed {MAX_VALUE_EXPRESSION_BYTES} bytes in length");
            errors.push(FieldError::required(
                format!("{path}.valueExpression"),
                detail,
            ));
            continue;
        }

        let required_detail = "valueExpression is not specified";
        let expression = expression(declarations, ExpectedType::TextOrNull);
        expression.check(
            annotation,
            "valueExpression",
            &path,
            required_detail,
            errors,
        );
    }
}

pub(crate) fn mutating_policy(object: &Value, errors: &mut Errors) {
    let spec = &object["spec"];
    let (declarations, variables) = policy(spec, true, errors);
    check_mutable_operations(&spec["matchConstraints"], "spec.matchConstraints", errors);
    let mutations = items(&spec["mutations"]);
    if mutations.is_empty() {
        let detail = "mutations must contain at least one item";
        errors.push(FieldError::required("spec.mutations", detail));
    }

    for (index, mutation) in mutations.iter().enumerate() {
        let path = format!("spec.mutations[{index}]");
        one_of(mutation, &path, "patchType", &PATCH_TYPES, errors);
        let patch_type = text(mutation, "patchType");
        let (field, other, expected_type) = match patch_type {
            "JSONPatch" => ("jsonPatch", "applyConfiguration", ExpectedType::Patch),
            "ApplyConfiguration" => ("applyConfiguration", "jsonPatch", ExpectedType::Object),
            _ => continue,
        };
        if mutation[field].is_null() {
            let detail = format!("must be specified when patchType is {patch_type}");
            errors.push(FieldError::required(format!("{path}.{field}"), detail));
        } else {
            let expression = Expression {
                declarations,
                variables: &variables,
                expected_type,
            };
            let path = format!("{path}.{field}");
            expression.check(&mutation[field], "expression", &path, "", errors);
        }

        if !mutation[other].is_null() {
            let detail = format!("must not be specified when patchType is {patch_type}");
            let input = format!("{{{other}}}");
            errors.push(FieldError::invalid(
                format!("{path}.{other}"),
                input,
                detail,
            ));
        }
    }
    let allowed = &REINVOCATION_POLICIES;
    one_of(spec, "spec", "reinvocationPolicy", allowed, errors);
}

fn check_mutable_operations(resources: &Value, path: &str, errors: &mut Errors) {
    for rule in items(&resources["resourceRules"]) {
        for operation in items(&rule["operations"]) {
            if !MUTABLE_OPERATIONS
                .iter()
                .any(|declarations| operation == declarations)
            {
                let path = format!("{path}.resourceRules.operations");
                errors.push(FieldError::not_supported(
                    path,
                    operation.clone(),
                    &MUTABLE_OPERATIONS,
                ));
            }
        }
    }
}

/// Validates the binding of a validating or mutating policy.
pub(crate) fn binding(object: &Value, is_mutating: bool, errors: &mut Errors) {
    let spec = &object["spec"];
    let policy = text(spec, "policyName");
    if policy.is_empty() {
        errors.push(FieldError::required("spec.policyName", ""));
    } else {
        for reason in name::subdomain(policy) {
            errors.push(FieldError::invalid("spec.policyName", policy, reason));
        }
    }
    param_ref(&spec["paramRef"], errors);
    let resources = &spec["matchResources"];
    if !resources.is_null() {
        match_resources(resources, "spec.matchResources", errors);
        if is_mutating {
            check_mutable_operations(resources, "spec.matchResources", errors);
        }
    }
}

fn param_ref(reference: &Value, errors: &mut Errors) {
    if reference.is_null() {
        return;
    }
    let path = "spec.paramRef";
    let input = text(reference, "name");
    let selector = &reference["selector"];
    for reason in name::path_segment(input) {
        errors.push(FieldError::invalid(format!("{path}.name"), input, reason));
    }
    match (input.is_empty(), selector.is_null()) {
        (true, true) => {
            let detail = "one of name or selector must be specified";
            errors.push(FieldError::required(path, detail));
        }
        (false, false) => {
            let detail = "name and selector are mutually exclusive";
            for field in ["name", "selector"] {
                errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
            }
        }
        _ => {}
    }
    metadata::selector(selector, &format!("{path}.selector"), errors);
    let field = "parameterNotFoundAction";
    let allowed = &NOT_FOUND_ACTIONS;
    one_of(reference, path, field, allowed, errors);
}

/// Validates the `validationActions` of a ValidatingAdmissionPolicyBinding.
pub(crate) fn actions(spec: &Value, errors: &mut Errors) {
    let path = "spec.validationActions";
    let input = &spec["validationActions"];
    let mut seen = BTreeSet::new();
    for (index, action) in items(input).iter().enumerate() {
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
        let detail = "must not contain both Deny and Warn (repeating the same validation failure information in the API \
                   response and headers serves no purpose)";
        errors.push(FieldError::invalid(path, input.clone(), detail));
    }
    if seen.is_empty() {
        let detail = "at least one validation action is required";
        errors.push(FieldError::required(path, detail));
    }
}
