//! Validation shared by PersistentVolumeClaims, PersistentVolumes, and the claim templates of pods and workloads.

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::quantity::Quantity;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::FieldFormat;
use trireme_model::validate::{metadata, name};

const ACCESS_MODES: [&str; 4] = [
    "ReadOnlyMany",
    "ReadWriteMany",
    "ReadWriteOnce",
    "ReadWriteOncePod",
];
const VOLUME_MODES: [&str; 2] = ["Block", "Filesystem"];

/// Validates the `accessModes` of a PersistentVolumeClaim or PersistentVolume. `detail` is the error detail for an
/// empty list.
pub fn access_modes(spec: &Value, path: &str, detail: &str, errors: &mut Errors) {
    let path = format!("{path}.accessModes");
    let modes = items(&spec["accessModes"]);
    if modes.is_empty() {
        errors.push(FieldError::required(path.clone(), detail));
    }
    for mode in modes {
        let mode = mode.as_str().unwrap_or_default();
        if !ACCESS_MODES.contains(&mode) {
            errors.push(FieldError::not_supported(path.clone(), mode, &ACCESS_MODES));
        }
    }
    let is_once_pod = |mode: &Value| mode == "ReadWriteOncePod";
    if modes.iter().any(is_once_pod) && !modes.iter().all(is_once_pod) {
        let detail = "may not use ReadWriteOncePod with other access modes";
        errors.push(FieldError::forbidden(path, detail));
    }
}

/// Validates `volumeMode`, `storageClassName` and `volumeAttributesClassName` of a PersistentVolumeClaim or
/// PersistentVolume.
pub fn mode_and_class(spec: &Value, path: &str, errors: &mut Errors) {
    if let Some(mode) = spec["volumeMode"].as_str()
        && !VOLUME_MODES.contains(&mode)
    {
        let path = format!("{path}.volumeMode");
        errors.push(FieldError::not_supported(path, mode, &VOLUME_MODES));
    }
    for field in ["storageClassName", "volumeAttributesClassName"] {
        let class = text(spec, field);
        if class.is_empty() {
            continue;
        }
        for message in name::subdomain(class) {
            errors.push(FieldError::invalid(
                format!("{path}.{field}"),
                class,
                message,
            ));
        }
    }
}

/// Checks that a storage size is positive.
pub fn size(size: &Value, path: &str, errors: &mut Errors) {
    let parsed = size.as_str().and_then(|text| Quantity::parse(text).ok());
    if parsed.is_some_and(|size| size.is_zero() || size.is_negative()) {
        let detail = "must be greater than zero";
        errors.push(FieldError::invalid(path, size.clone(), detail));
    }
}

/// The field format of a PersistentVolumeClaim spec.
pub const CLAIM_SPEC: FieldFormat = FieldFormat::Custom(spec);

/// Validates the `spec` of a claim or claim template.
pub fn spec(spec: &Value, path: &str, errors: &mut Errors) {
    access_modes(spec, path, "at least 1 access mode is required", errors);
    if !spec["selector"].is_null() {
        metadata::selector(&spec["selector"], &format!("{path}.selector"), errors);
    }
    let storage = &spec["resources"]["requests"]["storage"];
    let field = format!("{path}.resources[storage]");
    if storage.is_null() {
        errors.push(FieldError::required(field, ""));
    } else {
        size(storage, &field, errors);
    }
    mode_and_class(spec, path, errors);
    sources(spec, path, errors);
}

/// Validates `dataSource` and `dataSourceRef`, which must agree.
fn sources(spec: &Value, path: &str, errors: &mut Errors) {
    source(&spec["dataSource"], &format!("{path}.dataSource"), errors);
    let reference = &spec["dataSourceRef"];
    source(reference, &format!("{path}.dataSourceRef"), errors);
    if spec["dataSource"].is_null() || reference.is_null() {
        return;
    }
    let is_same = |part: &str| spec["dataSource"][part] == reference[part];
    let detail = match text(reference, "namespace") {
        "" if ["apiGroup", "kind", "name"].into_iter().all(is_same) => return,
        "" => "must match dataSourceRef",
        _ => "may not be specified when dataSourceRef.namespace is specified",
    };
    // Kubernetes reports an empty object as the invalid value of this error.
    errors.push(FieldError::invalid(path, json!({}), detail));
}

/// Validates the `dataSource` or `dataSourceRef` of a PersistentVolumeClaim. It can refer to another claim, a volume
/// snapshot or a volume populator's resource.
fn source(source: &Value, path: &str, errors: &mut Errors) {
    if source.is_null() {
        return;
    }
    for part in ["name", "kind"] {
        if text(source, part).is_empty() {
            errors.push(FieldError::required(format!("{path}.{part}"), ""));
        }
    }
    let group = text(source, "apiGroup");
    let kind = text(source, "kind");
    if group.is_empty() && kind != "PersistentVolumeClaim" {
        let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        errors.push(FieldError::invalid(path, kind, detail));
    }
    let namespace = text(source, "namespace");
    for (part, input, messages) in [
        ("apiGroup", group, name::subdomain(group)),
        ("namespace", namespace, name::label(namespace)),
    ] {
        for message in messages.into_iter().filter(|_| !input.is_empty()) {
            errors.push(FieldError::invalid(
                format!("{path}.{part}"),
                input,
                message,
            ));
        }
    }
}
