//! Validation of `ObjectMeta` and label selectors.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Errors, FieldFormat, items, name, text};
use crate::kinds::Kind;
use crate::meta;
use crate::status::FieldError;

/// Maximum total size of an object's annotations.
pub const ANNOTATIONS_MAX_BYTES: usize = 256 * 1024;

pub fn create(kind: &Kind, object: &Value, errors: &mut Errors) {
    let object_name = meta::name(object);
    let rule = |name: &str| kind.rules().validate_name(name);
    check_generate_name(kind, object, errors);
    if object_name.is_empty() {
        errors.push(FieldError::required(
            "metadata.name",
            "name or generateName is required",
        ));
    } else {
        for message in rule(object_name) {
            errors.push(FieldError::invalid("metadata.name", object_name, message));
        }
    }

    let namespace = meta::namespace(object);
    if kind.is_namespaced() {
        if namespace.is_empty() {
            errors.push(FieldError::required("metadata.namespace", ""));
        } else {
            for message in name::label(namespace) {
                errors.push(FieldError::invalid(
                    "metadata.namespace",
                    namespace,
                    message,
                ));
            }
        }
    } else if !namespace.is_empty() {
        errors.push(FieldError::forbidden(
            "metadata.namespace",
            "not allowed on this type",
        ));
    }
    contents(kind, object, errors);
}

/// Validates `generateName`.
fn check_generate_name(kind: &Kind, object: &Value, errors: &mut Errors) {
    let generate_name = meta::generate_name(object);
    // Replace a trailing dash in `generateName` before validating it. The dash is allowed, because a random suffix is
    // appended to form the name.
    let checked = match generate_name.strip_suffix('-') {
        Some(stem) => format!("{stem}a"),
        None if generate_name.is_empty() => return,
        None => generate_name.to_owned(),
    };
    for message in kind.rules().validate_name(&checked) {
        errors.push(FieldError::invalid(
            "metadata.generateName",
            generate_name,
            message,
        ));
    }
}

pub fn update(kind: &Kind, new: &Value, old: &Value, errors: &mut Errors) {
    for field in [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
    ] {
        let before = &old["metadata"][field];
        let after = &new["metadata"][field];
        if before != after {
            errors.push(FieldError::invalid(
                format!("metadata.{field}"),
                after.clone(),
                "field is immutable",
            ));
        }
    }

    if meta::generate_name(new) != meta::generate_name(old) {
        check_generate_name(kind, new, errors);
    }
    if meta::generation(new) < meta::generation(old) {
        errors.push(FieldError::invalid(
            "metadata.generation",
            meta::generation(new),
            "must not be decremented",
        ));
    }

    if meta::deletion_timestamp(old).is_some() {
        let existing_finalizers = BTreeSet::from_iter(meta::finalizers(old));
        let added: Vec<String> = meta::finalizers(new)
            .into_iter()
            .filter(|finalizer| !existing_finalizers.contains(finalizer))
            .collect();
        if !added.is_empty() {
            let detail = format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers []string{{{}}}",
                added
                    .iter()
                    .map(|finalizer| format!("{finalizer:?}"))
                    .collect::<Vec<_>>()
                    .join(", ")
            );
            errors.push(FieldError::forbidden("metadata.finalizers", detail));
        }
    }

    let mut found = Errors::new();
    contents(kind, new, &mut found);
    if !found.is_empty() {
        let mut existing = Errors::new();
        contents(kind, old, &mut existing);
        super::remove_existing(&mut found, &existing);
        errors.extend(found);
    }
}

fn contents(kind: &Kind, object: &Value, errors: &mut Errors) {
    let metadata = &object["metadata"];
    labels(&metadata["labels"], "metadata.labels", errors);
    annotations(&metadata["annotations"], "metadata.annotations", errors);
    // Skip the validation of finalizer names for custom resources, where invalid names only cause warnings.
    let finalizers: &[Value] = match kind.is_from_crd() {
        true => &[],
        false => items(&metadata["finalizers"]),
    };
    for (index, finalizer) in finalizers.iter().enumerate() {
        let path = format!("metadata.finalizers[{index}]");
        FieldFormat::RequiredName(name::finalizer).check(finalizer, &path, errors);
    }
    owners(&metadata["ownerReferences"], errors);
}

fn owners(list: &Value, errors: &mut Errors) {
    let mut controller: Option<String> = None;
    for (index, owner) in items(list).iter().enumerate() {
        let path = format!("metadata.ownerReferences[{index}]");
        let field = |name: &str| format!("{path}.{name}");
        let version = text(owner, "apiVersion");
        let version = version.split_once('/').map_or(version, |(_, rest)| rest);
        if version.is_empty() || version.contains('/') {
            errors.push(FieldError::invalid(
                field("apiVersion"),
                text(owner, "apiVersion"),
                "version must not be empty",
            ));
        }

        for name in ["kind", "name", "uid"] {
            if text(owner, name).is_empty() {
                errors.push(FieldError::invalid(field(name), "", "must not be empty"));
            }
        }

        if owner["controller"].as_bool().unwrap_or(false) {
            let current = format!("{}/{}", text(owner, "kind"), text(owner, "name"));
            if let Some(first) = &controller {
                let detail = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {current}"
                );
                errors.push(FieldError::invalid(
                    "metadata.ownerReferences",
                    list.clone(),
                    detail,
                ));
            } else {
                controller = Some(current);
            }
        }
    }
}

pub fn labels(map: &Value, path: &str, errors: &mut Errors) {
    for (key, value) in map.as_object().into_iter().flatten() {
        for message in name::qualified(key) {
            errors.push(FieldError::invalid(path, key.as_str(), message));
        }
        let value = value.as_str().unwrap_or("");
        for message in name::label_value(value) {
            errors.push(FieldError::invalid(path, value, message));
        }
    }
}

pub fn annotations(map: &Value, path: &str, errors: &mut Errors) {
    let mut total_bytes = 0;
    for (key, value) in map.as_object().into_iter().flatten() {
        for message in name::qualified(&key.to_lowercase()) {
            errors.push(FieldError::invalid(path, key.as_str(), message));
        }
        total_bytes += key.len() + value.as_str().map_or(0, str::len);
    }
    if total_bytes > ANNOTATIONS_MAX_BYTES {
        errors.push(FieldError::too_long(path, ANNOTATIONS_MAX_BYTES));
    }
}

/// Validates a `metav1.LabelSelector`.
pub fn selector(selector: &Value, path: &str, errors: &mut Errors) {
    labels(
        &selector["matchLabels"],
        &format!("{path}.matchLabels"),
        errors,
    );
    for (index, expression) in items(&selector["matchExpressions"]).iter().enumerate() {
        let path = format!("{path}.matchExpressions[{index}]");
        let values = items(&expression["values"]);
        match text(expression, "operator") {
            "In" | "NotIn" => {
                if values.is_empty() {
                    let detail = "must be specified when `operator` is 'In' or 'NotIn'";
                    errors.push(FieldError::required(format!("{path}.values"), detail));
                }
            }
            "Exists" | "DoesNotExist" => {
                if !values.is_empty() {
                    let detail =
                        "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                    errors.push(FieldError::forbidden(format!("{path}.values"), detail));
                }
            }
            other => {
                errors.push(FieldError::invalid(
                    format!("{path}.operator"),
                    other,
                    "not a valid selector operator",
                ));
            }
        }

        let key = text(expression, "key");
        for message in name::qualified(key) {
            errors.push(FieldError::invalid(format!("{path}.key"), key, message));
        }
        for (index, value) in values.iter().enumerate() {
            let value = value.as_str().unwrap_or("");
            for message in name::label_value(value) {
                errors.push(FieldError::invalid(
                    format!("{path}.values[{index}]"),
                    value,
                    message,
                ));
            }
        }
    }
}
