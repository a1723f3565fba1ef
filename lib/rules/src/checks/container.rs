//! Container validation: names, images, ports, environment, volume mounts and probes.

mod restart;

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, field_format, name, one_of};

use super::{device, environment, index_by, pod, probe, resources};

pub use restart::may_restart;

/// Validates all containers of the pod spec at `path`. `volumes` holds the names of the pod's volumes, which the
/// containers may mount.
pub fn containers(spec: &Value, path: &str, volumes: &BTreeSet<String>, errors: &mut Errors) {
    let mut names: BTreeSet<String> = BTreeSet::new();
    let mut host_ports: BTreeSet<String> = BTreeSet::new();
    let host_network = spec["hostNetwork"].as_bool().unwrap_or(false);
    let sources = index_by(&spec["volumes"], "name");
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        let all = items(&spec[list]);
        if list == "containers" && all.is_empty() {
            errors.push(FieldError::required(format!("{path}.containers"), ""));
        }
        for (index, container) in all.iter().enumerate() {
            let path = format!("{path}.{list}[{index}]");
            let declared_name = text(container, "name");
            name_and_image(container, &path, errors);
            if !declared_name.is_empty() && !names.insert(declared_name.to_owned()) {
                errors.push(FieldError::duplicate(format!("{path}.name"), declared_name));
            }

            restart::policy(container, &path, list, errors);
            if list == "ephemeralContainers" {
                ephemeral(container, &path, errors);
            }
            ports(container, &path, host_network, errors);
            if list == "containers" {
                host_port_conflicts(container, &path, &mut host_ports, errors);
            } else {
                // Init containers and ephemeral containers are treated as not running concurrently, so check each of
                // them separately for host port conflicts.
                host_port_conflicts(container, &path, &mut BTreeSet::new(), errors);
            }

            resize_policy(container, &path, text(spec, "restartPolicy"), errors);
            environment::environment(container, &path, errors);
            environment::files(container, &path, &sources, errors);
            mounts(container, &path, volumes, errors);
            device::devices(container, &path, &sources, errors);
            if !container["resources"].is_null() {
                resources::requirements(
                    &container["resources"],
                    &format!("{path}.resources"),
                    errors,
                );
            }

            security(
                &container["securityContext"],
                &format!("{path}.securityContext"),
                errors,
            );
            for kind in ["livenessProbe", "readinessProbe", "startupProbe"] {
                if !container[kind].is_null() {
                    probe::probe(&container[kind], &format!("{path}.{kind}"), kind, errors);
                }
            }

            probe::lifecycle(
                &container["lifecycle"],
                &format!("{path}.lifecycle"),
                spec["terminationGracePeriodSeconds"].as_i64(),
                errors,
            );
        }
    }
}

fn name_and_image(container: &Value, path: &str, errors: &mut Errors) {
    let declared_name = text(container, "name");
    if declared_name.is_empty() {
        errors.push(FieldError::required(format!("{path}.name"), ""));
    } else {
        for message in name::label(declared_name) {
            errors.push(FieldError::invalid(
                format!("{path}.name"),
                declared_name,
                message,
            ));
        }
    }

    let image = text(container, "image");
    if image.is_empty() {
        errors.push(FieldError::required(format!("{path}.image"), ""));
    } else if image.trim() != image {
        let detail = "must not have leading or trailing whitespace";
        errors.push(FieldError::invalid(format!("{path}.image"), image, detail));
    }

    one_of(
        container,
        path,
        "terminationMessagePolicy",
        &["FallbackToLogsOnError", "File"],
        errors,
    );
    one_of(
        container,
        path,
        "imagePullPolicy",
        &["Always", "IfNotPresent", "Never"],
        errors,
    );
}

/// Validates `resizePolicy`, which specifies per resource whether a resize restarts the container.
fn resize_policy(container: &Value, path: &str, pod_restart_policy: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (index, policy) in items(&container["resizePolicy"]).iter().enumerate() {
        let path = format!("{path}.resizePolicy");
        let resource = text(policy, "resourceName");
        if !seen.insert(resource) {
            errors.push(FieldError::duplicate(format!("{path}[{index}]"), resource));
        }
        let restart = text(policy, "restartPolicy");
        for (input, supported) in [
            (resource, ["cpu", "memory"]),
            (restart, ["NotRequired", "RestartContainer"]),
        ] {
            if input.is_empty() {
                errors.push(FieldError::required(path.clone(), ""));
            } else if !supported.contains(&input) {
                errors.push(FieldError::not_supported(path.clone(), input, &supported));
            }
        }
        if pod_restart_policy == "Never" && restart != "NotRequired" {
            let detail = "must be 'NotRequired' when `restartPolicy` is 'Never'";
            errors.push(FieldError::invalid(path, restart, detail));
        }
    }
}

fn ephemeral(container: &Value, path: &str, errors: &mut Errors) {
    for field in [
        "ports",
        "resources",
        "lifecycle",
        "livenessProbe",
        "readinessProbe",
        "startupProbe",
    ] {
        let empty = match &container[field] {
            Value::Null => true,
            Value::Array(list) => list.is_empty(),
            Value::Object(map) => map.is_empty(),
            _ => false,
        };
        if !empty {
            let detail = "cannot be set for an Ephemeral Container";
            errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
        }
    }
}

fn ports(container: &Value, path: &str, host_network: bool, errors: &mut Errors) {
    let mut names = BTreeSet::new();
    for (index, port) in items(&container["ports"]).iter().enumerate() {
        let path = format!("{path}.ports[{index}]");
        let declared_name = text(port, "name");
        if !declared_name.is_empty() {
            let messages = name::port_name(declared_name);
            if messages.is_empty() && !names.insert(declared_name) {
                errors.push(FieldError::duplicate(format!("{path}.name"), declared_name));
            }
            for message in messages {
                errors.push(FieldError::invalid(
                    format!("{path}.name"),
                    declared_name,
                    message,
                ));
            }
        }

        let number = port["containerPort"].as_i64().unwrap_or(0);
        let host_port = port["hostPort"].as_i64().unwrap_or(0);
        if number == 0 {
            errors.push(FieldError::required(format!("{path}.containerPort"), ""));
        } else {
            for message in name::port_number(number) {
                errors.push(FieldError::invalid(
                    format!("{path}.containerPort"),
                    number,
                    message,
                ));
            }
        }

        if host_port != 0 {
            for message in name::port_number(host_port) {
                errors.push(FieldError::invalid(
                    format!("{path}.hostPort"),
                    host_port,
                    message,
                ));
            }
            if host_network && host_port != number {
                let detail = "must match `containerPort` when `hostNetwork` is true";
                errors.push(FieldError::invalid(
                    format!("{path}.hostPort"),
                    host_port,
                    detail,
                ));
            }
        }
        one_of(port, &path, "protocol", &["SCTP", "TCP", "UDP"], errors);
    }
}

fn host_port_conflicts(
    container: &Value,
    path: &str,
    used: &mut BTreeSet<String>,
    errors: &mut Errors,
) {
    for (index, port) in items(&container["ports"]).iter().enumerate() {
        let number = port["hostPort"].as_i64().unwrap_or(0);
        if number == 0 {
            continue;
        }
        let key = format!(
            "{}/{}/{number}",
            text(port, "protocol"),
            text(port, "hostIP")
        );
        if !used.insert(key.clone()) {
            errors.push(FieldError::duplicate(
                format!("{path}.ports[{index}].hostPort"),
                key,
            ));
        }
    }
}

fn mounts(container: &Value, path: &str, volumes: &BTreeSet<String>, errors: &mut Errors) {
    let mut mount_paths = BTreeSet::new();
    let [device_names, device_paths] =
        ["name", "devicePath"].map(|field| index_by(&container["volumeDevices"], field));
    for (index, mount) in items(&container["volumeMounts"]).iter().enumerate() {
        let path = format!("{path}.volumeMounts[{index}]");
        let volume = text(mount, "name");
        if volume.is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        } else if !volumes.contains(volume) {
            errors.push(FieldError::not_found(format!("{path}.name"), volume));
        }

        let mount_path = text(mount, "mountPath");
        if mount_path.is_empty() {
            errors.push(FieldError::required(format!("{path}.mountPath"), ""));
        } else if !mount_paths.insert(mount_path) {
            errors.push(FieldError::invalid(
                format!("{path}.mountPath"),
                mount_path,
                "must be unique",
            ));
        }

        if !volume.is_empty() && device_names.contains_key(volume) {
            let detail = "must not already exist in volumeDevices";
            errors.push(FieldError::invalid(format!("{path}.name"), volume, detail));
        }
        if !mount_path.is_empty() && device_paths.contains_key(mount_path) {
            let detail = "must not already exist as a path in volumeDevices";
            let field = format!("{path}.mountPath");
            errors.push(FieldError::invalid(field, mount_path, detail));
        }

        for field in ["subPath", "subPathExpr"] {
            relative_path(text(mount, field), &format!("{path}.{field}"), errors);
        }
        if !text(mount, "subPath").is_empty() && !text(mount, "subPathExpr").is_empty() {
            let expression = text(mount, "subPathExpr");
            let detail = "subPathExpr and subPath are mutually exclusive";
            errors.push(FieldError::invalid(
                format!("{path}.subPathExpr"),
                expression,
                detail,
            ));
        }

        recursive_read_only(mount, &path, errors);
        let propagation = text(mount, "mountPropagation");
        if !mount["mountPropagation"].is_null() {
            let supported = FieldFormat::OneOf(&["Bidirectional", "HostToContainer", "None"]);
            field_format::check(&[("mountPropagation", supported)], mount, &path, errors);
            let privileged = container["securityContext"]["privileged"]
                .as_bool()
                .unwrap_or(false);
            if propagation == "Bidirectional" && !privileged {
                let detail =
                    "Bidirectional mount propagation is available only to privileged containers";
                errors.push(FieldError::forbidden(
                    format!("{path}.mountPropagation"),
                    detail,
                ));
            }
        }
    }
}

/// Validates a mount's `recursiveReadOnly`.
fn recursive_read_only(mount: &Value, path: &str, errors: &mut Errors) {
    const FIELD: &str = "recursiveReadOnly";
    let mode = text(mount, FIELD);
    let supported = FieldFormat::OneOf(&["Disabled", "Enabled", "IfPossible"]);
    field_format::check(&[(FIELD, supported)], mount, path, errors);
    if mode.is_empty() {
        return;
    }
    let mut reject =
        |detail: &str| errors.push(FieldError::forbidden(format!("{path}.{FIELD}"), detail));
    if mode != "Disabled" && mount["readOnly"] != true {
        reject("may only be specified when readOnly is true");
    }
    if mode != "Disabled" && !matches!(text(mount, "mountPropagation"), "" | "None") {
        reject("may only be specified when mountPropagation is None or not specified");
    }
}

/// Checks that a path is relative and has no `..` segment.
pub fn relative_path(input: &str, path: &str, errors: &mut Errors) {
    if input.starts_with('/') {
        errors.push(FieldError::invalid(path, input, "must be a relative path"));
    }
    no_backsteps(input, path, errors);
}

pub fn no_backsteps(input: &str, path: &str, errors: &mut Errors) {
    if input.split('/').any(|part| part == "..") {
        errors.push(FieldError::invalid(path, input, "must not contain '..'"));
    }
}

fn security(context: &Value, path: &str, errors: &mut Errors) {
    pod::ids(context, path, errors);
    pod::profiles(context, path, errors);
    let escalation = context["allowPrivilegeEscalation"].as_bool();
    if escalation == Some(false) && context["privileged"].as_bool() == Some(true) {
        let detail = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
        errors.push(FieldError::invalid(path, context.clone(), detail));
    }
}
