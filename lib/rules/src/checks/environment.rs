//! Validation of environment variables, and of the downward API references that they share with volumes.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::quantity::Quantity;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, field_format, name};

use super::{Index, container};

/// Pod fields that an environment variable can reference.
const ENVIRONMENT_FIELDS: [&str; 9] = [
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// The container requests and limits that a `resourceFieldRef` can select, in an environment variable or a downward API
/// file.
const RESOURCE_FIELDS: [&str; 6] = [
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

const SOURCES: FieldFormats = &[
    (
        "env[].valueFrom.configMapKeyRef.name",
        FieldFormat::SUBDOMAIN,
    ),
    ("env[].valueFrom.secretKeyRef.name", FieldFormat::SUBDOMAIN),
    ("envFrom[].configMapRef.name", FieldFormat::SUBDOMAIN),
    ("envFrom[].secretRef.name", FieldFormat::SUBDOMAIN),
];

/// The values that the `divisor` of a `resourceFieldRef` may have for a CPU resource.
const CPU_UNITS: [&str; 2] = ["1m", "1"];
const BYTE_UNITS: [&str; 13] = [
    "1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei",
];

pub fn environment(container: &Value, path: &str, errors: &mut Errors) {
    field_format::check(SOURCES, container, path, errors);
    for (index, variable) in items(&container["env"]).iter().enumerate() {
        let path = format!("{path}.env[{index}]");
        let variable_name = text(variable, "name");
        if variable_name.is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        } else {
            for message in name::environment_name(variable_name) {
                errors.push(FieldError::invalid(
                    format!("{path}.name"),
                    variable_name,
                    message,
                ));
            }
        }
        if !variable["valueFrom"].is_null() {
            value_from(variable, &path, errors);
        }
    }

    for (index, source) in items(&container["envFrom"]).iter().enumerate() {
        let path = format!("{path}.envFrom[{index}]");
        let config = &source["configMapRef"];
        let secret = &source["secretRef"];
        match (config.is_null(), secret.is_null()) {
            (true, true) => {
                let detail = "must specify one of: `configMapRef` or `secretRef`";
                errors.push(FieldError::invalid(path.clone(), "", detail));
            }
            (false, false) => {
                let detail = "may not have more than one field specified at a time";
                errors.push(FieldError::invalid(path.clone(), "", detail));
            }
            _ => {}
        }

        for (field, reference) in [("configMapRef", config), ("secretRef", secret)] {
            if !reference.is_null() && text(reference, "name").is_empty() {
                errors.push(FieldError::required(format!("{path}.{field}.name"), ""));
            }
        }

        let prefix = text(source, "prefix");
        if !prefix.is_empty() {
            for message in name::environment_name(prefix) {
                errors.push(FieldError::invalid(
                    format!("{path}.prefix"),
                    prefix,
                    message,
                ));
            }
        }
    }
}

/// Validates `fileKeyRef` variables, whose file must be in an emptyDir volume.
pub fn files(owner: &Value, path: &str, volumes: &Index<'_>, errors: &mut Errors) {
    for (index, variable) in items(&owner["env"]).iter().enumerate() {
        let reference = &variable["valueFrom"]["fileKeyRef"];
        if reference.is_null() {
            continue;
        }
        let field = |name: &str| format!("{path}.env[{index}].valueFrom.fileKeyRef.{name}");
        for name in ["key", "path", "volumeName"] {
            if text(reference, name).is_empty() {
                errors.push(FieldError::required(field(name), ""));
            }
        }
        container::no_backsteps(text(reference, "path"), &field("path"), errors);
        let name = text(reference, "volumeName");
        match volumes.get(name) {
            Some(volume) if volume["emptyDir"].is_null() => {
                let detail = "referenced volume must be of type emptyDir";
                errors.push(FieldError::invalid(field("volumeName"), name, detail));
            }
            None if !name.is_empty() => {
                errors.push(FieldError::not_found(field("volumeName"), name))
            }
            _ => {}
        }
    }
}

fn value_from(variable: &Value, path: &str, errors: &mut Errors) {
    let source = &variable["valueFrom"];
    let path = format!("{path}.valueFrom");
    let set_fields: Vec<&str> = [
        "fieldRef",
        "resourceFieldRef",
        "configMapKeyRef",
        "secretKeyRef",
        "fileKeyRef",
    ]
    .into_iter()
    .filter(|field| !source[*field].is_null())
    .collect();
    if set_fields.is_empty() {
        let detail = "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`";
        errors.push(FieldError::invalid(path.clone(), "", detail));
    } else if !text(variable, "value").is_empty() {
        errors.push(FieldError::invalid(
            path.clone(),
            "",
            "may not be specified when `value` is not empty",
        ));
    } else if set_fields.len() > 1 {
        errors.push(FieldError::invalid(
            path.clone(),
            "",
            "may not have more than one field specified at a time",
        ));
    }

    if !source["fieldRef"].is_null() {
        field_reference(
            &source["fieldRef"],
            &format!("{path}.fieldRef"),
            &ENVIRONMENT_FIELDS,
            errors,
        );
    }

    if !source["resourceFieldRef"].is_null() {
        resource_reference(
            &source["resourceFieldRef"],
            &format!("{path}.resourceFieldRef"),
            false,
            errors,
        );
    }

    for field in ["configMapKeyRef", "secretKeyRef"] {
        let reference = &source[field];
        if reference.is_null() {
            continue;
        }
        let path = format!("{path}.{field}");
        if text(reference, "name").is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        }
        let key = text(reference, "key");
        if key.is_empty() {
            errors.push(FieldError::required(format!("{path}.key"), ""));
        } else {
            for message in name::config_key(key) {
                errors.push(FieldError::invalid(format!("{path}.key"), key, message));
            }
        }
    }
}

/// Validates a downward API `fieldRef`. Its `fieldPath` must be in `supported`, or have the form
/// `metadata.labels['key']` or `metadata.annotations['key']`.
pub fn field_reference(reference: &Value, path: &str, supported: &[&str], errors: &mut Errors) {
    if text(reference, "apiVersion").is_empty() {
        errors.push(FieldError::required(format!("{path}.apiVersion"), ""));
    }
    let field = text(reference, "fieldPath");
    let path = format!("{path}.fieldPath");
    if field.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }

    let version = text(reference, "apiVersion");
    if !matches!(version, "" | "v1") {
        let detail = format!("error converting fieldPath: unsupported pod version: {version}");
        errors.push(FieldError::invalid(path, field, detail));
        return;
    }

    let subscript = field
        .strip_suffix("']")
        .and_then(|start| start.split_once("['"));
    match subscript {
        Some(("metadata.labels", key)) => {
            for message in name::qualified(key) {
                errors.push(FieldError::invalid(path.clone(), key, message));
            }
        }
        Some(("metadata.annotations", key)) => {
            for message in name::qualified(&key.to_lowercase()) {
                errors.push(FieldError::invalid(path.clone(), key, message));
            }
        }
        _ if supported.contains(&field) => {}
        _ => errors.push(FieldError::not_supported(path, field, supported)),
    }
}

/// Validates a `resourceFieldRef`. In a volume, `containerName` is required.
pub fn resource_reference(reference: &Value, path: &str, in_volume: bool, errors: &mut Errors) {
    if in_volume && text(reference, "containerName").is_empty() {
        errors.push(FieldError::required(format!("{path}.containerName"), ""));
    }
    let resource = text(reference, "resource");
    if resource.is_empty() {
        errors.push(FieldError::required(format!("{path}.resource"), ""));
    } else if !RESOURCE_FIELDS.contains(&resource) && !resource.contains(".hugepages-") {
        errors.push(FieldError::not_supported(
            format!("{path}.resource"),
            resource,
            &RESOURCE_FIELDS,
        ));
    }

    let (name, units) = match resource.split_once('.') {
        Some((_, "cpu")) => ("cpu", &CPU_UNITS[..]),
        Some((_, name)) => (name, &BYTE_UNITS[..]),
        None => return,
    };
    let nanos = |text: &str| Quantity::parse(text).map_or(0, |quantity| quantity.nanos());
    let divisor = nanos(text(reference, "divisor"));
    if divisor != 0 && !units.iter().any(|unit| nanos(unit) == divisor) {
        let units = units.join(if name == "cpu" { " and " } else { ", " });
        let detail =
            format!("only divisor's values {units} are supported with the {name} resource");
        errors.push(FieldError::invalid(
            format!("{path}.divisor"),
            resource,
            detail,
        ));
    }
}
