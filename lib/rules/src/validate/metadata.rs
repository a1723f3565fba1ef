//! Validation of `ObjectMeta`.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::kinds::Kind;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::metadata::{annotations, labels};
use trireme_model::validate::{FieldFormat, name};

use crate::kinds::KindRules;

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
