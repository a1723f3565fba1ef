//! Validation of a pod's volumes.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::quantity::Quantity;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{name, one_of};

use super::claim;
use super::container::{no_backsteps, relative_path};
use super::environment::{field_reference, resource_reference};

/// Pod fields that a downward API volume can reference.
const FILE_FIELDS: [&str; 5] = [
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
];

/// Maximum permission mode of a file in a volume.
const MAX_MODE: i64 = 0o777;
/// Maximum length of a CSI driver name.
const DRIVER_MAX_BYTES: usize = 63;

/// Checks all volumes and returns their names.
pub fn volumes(list: &Value, path: &str, errors: &mut Errors) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for (index, volume) in items(list).iter().enumerate() {
        let path = format!("{path}[{index}]");
        let volume_name = text(volume, "name");
        if volume_name.is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        } else {
            let messages = name::label(volume_name);
            if messages.is_empty() && !names.insert(volume_name.to_owned()) {
                errors.push(FieldError::duplicate(format!("{path}.name"), volume_name));
            }
            for message in messages {
                errors.push(FieldError::invalid(
                    format!("{path}.name"),
                    volume_name,
                    message,
                ));
            }
        }
        source(volume, &path, errors);
    }
    names
}

fn source(volume: &Value, path: &str, errors: &mut Errors) {
    let kinds: Vec<&String> = volume
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, _)| key)
        .filter(|key| *key != "name")
        .collect();
    let Some(kind) = kinds.first() else {
        errors.push(FieldError::required(path, "must specify a volume type"));
        return;
    };
    for extra in kinds.iter().skip(1) {
        errors.push(FieldError::forbidden(
            format!("{path}.{extra}"),
            "may not specify more than 1 volume type",
        ));
    }

    let path = format!("{path}.{kind}");
    let source = &volume[kind.as_str()];
    match kind.as_str() {
        "emptyDir" => {
            let limit = source["sizeLimit"]
                .as_str()
                .and_then(|text| Quantity::parse(text).ok());
            if limit.is_some_and(|limit| limit.is_negative()) {
                let detail = "SizeLimit field must be a valid resource quantity";
                errors.push(FieldError::forbidden(format!("{path}.sizeLimit"), detail));
            }
        }
        "hostPath" => host_path(source, &path, errors),
        "secret" => {
            required(source, &path, "secretName", errors);
            mode(source, &path, "defaultMode", errors);
            key_paths(&source["items"], &format!("{path}.items"), errors);
        }
        "configMap" => {
            required(source, &path, "name", errors);
            mode(source, &path, "defaultMode", errors);
            key_paths(&source["items"], &format!("{path}.items"), errors);
        }
        "downwardAPI" => {
            mode(source, &path, "defaultMode", errors);
            downward(source, &path, errors);
        }
        "projected" => {
            mode(source, &path, "defaultMode", errors);
            projected(source, &path, errors);
        }
        "persistentVolumeClaim" => required(source, &path, "claimName", errors),
        "ephemeral" => {
            let path = format!("{path}.volumeClaimTemplate");
            if source["volumeClaimTemplate"].is_null() {
                errors.push(FieldError::required(path, ""));
            } else {
                claim::spec(
                    &source["volumeClaimTemplate"]["spec"],
                    &format!("{path}.spec"),
                    errors,
                );
            }
        }
        "image" => {
            // The image `reference` is required only in a pod. A pod template may omit it, so that it can be set when
            // the pod is created.
            if path.starts_with("spec.volumes") {
                required(source, &path, "reference", errors);
            }
            if !text(source, "pullPolicy").is_empty() {
                let supported = ["Always", "IfNotPresent", "Never"];
                one_of(source, &path, "pullPolicy", &supported, errors);
            }
        }
        "iscsi" => iscsi(source, &path, errors),
        "nfs" => nfs(source, &path, errors),
        "csi" => driver(source, &path, "driver", errors),
        _ => {}
    }
}

fn required(value: &Value, path: &str, field: &str, errors: &mut Errors) {
    if text(value, field).is_empty() {
        errors.push(FieldError::required(format!("{path}.{field}"), ""));
    }
}

fn mode(value: &Value, path: &str, field: &str, errors: &mut Errors) {
    if let Some(mode) = value[field].as_i64()
        && !(0..=MAX_MODE).contains(&mode)
    {
        let detail = "must be a number between 0 and 0777 (octal), both inclusive";
        errors.push(FieldError::invalid(format!("{path}.{field}"), mode, detail));
    }
}

/// Checks that the `path` field of a volume source, such as `hostPath`, is set and has no `..` segment.
pub fn absolute_path(source: &Value, path: &str, errors: &mut Errors) {
    let input = text(source, "path");
    if input.is_empty() {
        errors.push(FieldError::required(format!("{path}.path"), ""));
    } else {
        no_backsteps(input, &format!("{path}.path"), errors);
    }
}

pub fn host_path(source: &Value, path: &str, errors: &mut Errors) {
    absolute_path(source, path, errors);
    let allowed = [
        "",
        "BlockDevice",
        "CharDevice",
        "Directory",
        "DirectoryOrCreate",
        "File",
        "FileOrCreate",
        "Socket",
    ];
    let kind = text(source, "type");
    if !allowed.contains(&kind) {
        errors.push(FieldError::not_supported(
            format!("{path}.type"),
            kind,
            &allowed,
        ));
    }
}

pub fn nfs(source: &Value, path: &str, errors: &mut Errors) {
    required(source, path, "server", errors);
    let input = text(source, "path");
    if input.is_empty() {
        errors.push(FieldError::required(format!("{path}.path"), ""));
    } else if !input.starts_with('/') {
        let detail = "must be an absolute path";
        errors.push(FieldError::invalid(format!("{path}.path"), input, detail));
    }
}

pub fn iscsi(source: &Value, path: &str, errors: &mut Errors) {
    required(source, path, "targetPortal", errors);
    required(source, path, "iqn", errors);
    for field in ["iqn", "initiatorName"] {
        let name = text(source, field);
        let has_type = ["iqn.", "eui.", "naa."]
            .iter()
            .any(|prefix| name.starts_with(prefix));
        if !name.is_empty() && (!has_type || name.contains(char::is_whitespace)) {
            let detail = "must be valid format starting with iqn, eui, or naa";
            errors.push(FieldError::invalid(format!("{path}.{field}"), name, detail));
        }
    }

    if let Some(lun) = source["lun"].as_i64()
        && !(0..=255).contains(&lun)
    {
        let detail = "must be between 0 and 255, inclusive";
        errors.push(FieldError::invalid(format!("{path}.lun"), lun, detail));
    }
    let uses_chap = source["chapAuthDiscovery"] == true || source["chapAuthSession"] == true;
    if uses_chap && source["secretRef"].is_null() {
        errors.push(FieldError::required(format!("{path}.secretRef"), ""));
    }
}

/// Validates a CSI driver name, ignoring case.
pub fn driver(source: &Value, path: &str, field: &str, errors: &mut Errors) {
    let driver = text(source, field);
    let path = format!("{path}.{field}");
    if driver.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }
    if driver.len() > DRIVER_MAX_BYTES {
        errors.push(FieldError::too_long(path.clone(), DRIVER_MAX_BYTES));
    }
    for message in name::subdomain(&driver.to_lowercase()) {
        errors.push(FieldError::invalid(path.clone(), driver, message));
    }
}

/// Validates the `csi` source of a PersistentVolume.
pub fn csi(source: &Value, path: &str, errors: &mut Errors) {
    driver(source, path, "driver", errors);
    required(source, path, "volumeHandle", errors);
    let references = [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ];
    for field in references {
        let reference = &source[field];
        if !reference.is_null() {
            let path = format!("{path}.{field}");
            required(reference, &path, "name", errors);
            required(reference, &path, "namespace", errors);
        }
    }
}

fn key_paths(list: &Value, path: &str, errors: &mut Errors) {
    for (index, item) in items(list).iter().enumerate() {
        let path = format!("{path}[{index}]");
        required(item, &path, "key", errors);
        file_path(item, &path, errors);
        mode(item, &path, "mode", errors);
    }
}

/// Validates the path of a file in a volume. The path must be relative and must not lead out of the volume.
fn file_path(item: &Value, path: &str, errors: &mut Errors) {
    required(item, path, "path", errors);
    let input = text(item, "path");
    let path = format!("{path}.path");
    relative_path(input, &path, errors);
    if input.starts_with("..") && !input.starts_with("../") && input != ".." {
        errors.push(FieldError::invalid(path, input, "must not start with '..'"));
    }
}

fn downward(source: &Value, path: &str, errors: &mut Errors) {
    for (index, item) in items(&source["items"]).iter().enumerate() {
        let path = format!("{path}.items[{index}]");
        file_path(item, &path, errors);
        mode(item, &path, "mode", errors);
        match (
            item["fieldRef"].is_null(),
            item["resourceFieldRef"].is_null(),
        ) {
            (false, true) => field_reference(
                &item["fieldRef"],
                &format!("{path}.fieldRef"),
                &FILE_FIELDS,
                errors,
            ),
            (true, false) => {
                resource_reference(
                    &item["resourceFieldRef"],
                    &format!("{path}.resourceFieldRef"),
                    true,
                    errors,
                );
            }
            (false, false) => {
                let detail = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.push(FieldError::invalid(path, "resource", detail));
            }
            (true, true) => {
                errors.push(FieldError::required(
                    path,
                    "one of fieldRef and resourceFieldRef is required",
                ));
            }
        }
    }
}

fn projected(source: &Value, path: &str, errors: &mut Errors) {
    /// Minimum lifetime of a projected service account token: ten minutes, as for a TokenRequest.
    const TOKEN_MIN_SECONDS: i64 = 600;
    let mut files: BTreeSet<String> = BTreeSet::new();
    for (index, projection) in items(&source["sources"]).iter().enumerate() {
        let path = format!("{path}.sources[{index}]");
        let kinds: Vec<&String> = projection
            .as_object()
            .into_iter()
            .flatten()
            .map(|(key, _)| key)
            .collect();
        if kinds.len() > 1 {
            let path = format!("{path}.{}", kinds[1]);
            errors.push(FieldError::forbidden(
                path,
                "may not specify more than 1 volume type per source",
            ));
        }

        let Some(kind) = kinds.first() else { continue };
        let details = &projection[kind.as_str()];
        let path = format!("{path}.{kind}");
        let mut paths: Vec<&str> = items(&details["items"])
            .iter()
            .map(|item| text(item, "path"))
            .collect();
        match kind.as_str() {
            "secret" | "configMap" => {
                required(details, &path, "name", errors);
                key_paths(&details["items"], &format!("{path}.items"), errors);
            }
            "downwardAPI" => downward(details, &path, errors),
            "serviceAccountToken" => {
                file_path(details, &path, errors);
                paths.push(text(details, "path"));
                let seconds = details["expirationSeconds"]
                    .as_i64()
                    .unwrap_or(TOKEN_MIN_SECONDS);
                if seconds < TOKEN_MIN_SECONDS {
                    let detail = "may not specify a duration less than 10 minutes";
                    errors.push(FieldError::invalid(
                        format!("{path}.expirationSeconds"),
                        seconds,
                        detail,
                    ));
                }
            }
            _ => {}
        }

        for file in paths {
            if !file.is_empty() && !files.insert(file.to_owned()) {
                errors.push(FieldError::invalid(
                    path.clone(),
                    file,
                    "conflicting duplicate paths",
                ));
            }
        }
    }
}
