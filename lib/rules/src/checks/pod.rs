//! Validation of pods and pod templates.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{
    FieldFormat, FieldFormats, field_format, metadata, name, one_of, scheduling,
};

use super::{address, container, pod_exclusions, resources, volume};

const POLICY: FieldFormat = FieldFormat::OneOf(&["Honor", "Ignore"]);
const FIELD_FORMATS: FieldFormats = &[
    ("os", FieldFormat::RequiredField("name")),
    ("os.name", FieldFormat::OneOf(&["linux", "windows"])),
    (
        "preemptionPolicy",
        FieldFormat::OneOf(&["PreemptLowerPriority", "Never"]),
    ),
    ("runtimeClassName", FieldFormat::NON_EMPTY_SUBDOMAIN),
    (
        "dnsConfig.searches[]",
        FieldFormat::RequiredName(name::search_domain),
    ),
    ("topologySpreadConstraints[].nodeAffinityPolicy", POLICY),
    ("topologySpreadConstraints[].nodeTaintsPolicy", POLICY),
    (
        "volumes[].csi.nodePublishSecretRef",
        FieldFormat::RequiredField("name"),
    ),
    (
        "volumes[].csi.nodePublishSecretRef.name",
        FieldFormat::SUBDOMAIN,
    ),
    (
        "volumes[].ephemeral.volumeClaimTemplate.metadata.labels",
        FieldFormat::LABELS,
    ),
    (
        "volumes[].ephemeral.volumeClaimTemplate.metadata.annotations",
        FieldFormat::ANNOTATIONS,
    ),
];

/// Validates the `spec` of a pod or pod template at `path`.
pub fn spec(spec: &Value, path: &str, errors: &mut Errors) {
    let field = |name: &str| format!("{path}.{name}");
    let volumes = volume::volumes(&spec["volumes"], &field("volumes"), errors);
    container::containers(spec, path, &volumes, errors);
    one_of(
        spec,
        path,
        "restartPolicy",
        &["Always", "OnFailure", "Never"],
        errors,
    );

    let dns = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    one_of(spec, path, "dnsPolicy", &dns, errors);
    if let Some(seconds) = spec["activeDeadlineSeconds"].as_i64()
        && !(1..=i64::from(i32::MAX)).contains(&seconds)
    {
        let detail = "must be between 1 and 2147483647, inclusive";
        errors.push(FieldError::invalid(
            field("activeDeadlineSeconds"),
            seconds,
            detail,
        ));
    }

    metadata::labels(&spec["nodeSelector"], &field("nodeSelector"), errors);
    check_optional_name(spec, path, "serviceAccountName", name::subdomain, errors);
    check_optional_name(spec, path, "nodeName", name::subdomain, errors);
    check_optional_name(spec, path, "hostname", name::label, errors);
    check_optional_name(spec, path, "hostnameOverride", name::subdomain, errors);
    check_optional_name(spec, path, "subdomain", name::label, errors);
    check_optional_name(spec, path, "priorityClassName", name::subdomain, errors);
    for (index, alias) in items(&spec["hostAliases"]).iter().enumerate() {
        let path = format!("{path}.hostAliases[{index}]");
        for message in address::strict(text(alias, "ip")) {
            errors.push(FieldError::invalid(
                format!("{path}.ip"),
                text(alias, "ip"),
                message,
            ));
        }
        for (index, host) in items(&alias["hostnames"]).iter().enumerate() {
            let host = host.as_str().unwrap_or("");
            for message in name::subdomain(host) {
                errors.push(FieldError::invalid(
                    format!("{path}.hostnames[{index}]"),
                    host,
                    message,
                ));
            }
        }
    }

    security(&spec["securityContext"], &field("securityContext"), errors);
    field_format::check(FIELD_FORMATS, spec, path, errors);
    host_namespaces(spec, path, errors);
    user_namespace(spec, path, errors);
    dns_config(spec, path, errors);
    readiness_gates(spec, path, errors);
    scheduling::rules(spec, path, errors);
    pod_exclusions::check(spec, path, errors);
    resources::amounts(&spec["overhead"], &field("overhead"), errors);
    crate::kinds::check_pod_claims(spec, path, errors);

    let group = &spec["schedulingGroup"];
    if !group.is_null() {
        let path = field("schedulingGroup");
        if text(group, "podGroupName").is_empty() {
            let detail = "must specify one of: `podGroupName`";
            errors.push(FieldError::invalid(path.clone(), group.clone(), detail));
        }
        check_optional_name(group, &path, "podGroupName", name::subdomain, errors);
    }

    if !spec["resources"].is_null() {
        resources::requirements(&spec["resources"], &field("resources"), errors);
        resources::pod_level(spec, path, errors);
    }
}

fn check_optional_name(
    spec: &Value,
    path: &str,
    field: &str,
    rule: fn(&str) -> Vec<String>,
    errors: &mut Errors,
) {
    let value = text(spec, field);
    if !value.is_empty() {
        for message in rule(value) {
            errors.push(FieldError::invalid(
                format!("{path}.{field}"),
                value,
                message,
            ));
        }
    }
}

/// Validates the user and group IDs in a pod or container security context.
pub fn ids(context: &Value, path: &str, errors: &mut Errors) {
    for field in ["runAsUser", "runAsGroup", "fsGroup"] {
        if let Some(id) = context[field].as_i64()
            && !(0..=i64::from(i32::MAX)).contains(&id)
        {
            let detail = "must be between 0 and 2147483647, inclusive";
            errors.push(FieldError::invalid(format!("{path}.{field}"), id, detail));
        }
    }
}

/// Validates the seccomp and AppArmor profiles in a security context. A misspelled type would leave the container
/// unconfined.
pub fn profiles(context: &Value, path: &str, errors: &mut Errors) {
    for (field, title) in [
        ("seccompProfile", "seccomp"),
        ("appArmorProfile", "AppArmor"),
    ] {
        let profile = &context[field];
        if profile.is_null() {
            continue;
        }
        let path = format!("{path}.{field}");
        let supported = ["Localhost", "RuntimeDefault", "Unconfined"];
        one_of(profile, &path, "type", &supported, errors);
        let path = format!("{path}.localhostProfile");
        match (
            profile["type"] == "Localhost",
            text(profile, "localhostProfile"),
        ) {
            (true, "") if title != "seccomp" || profile["localhostProfile"].is_null() => {
                let detail = format!("must be set when {title} type is Localhost");
                errors.push(FieldError::required(path, detail));
            }
            (true, file) if title == "seccomp" => container::relative_path(file, &path, errors),
            (true, _) | (false, "") => {}
            (false, name) => {
                let detail = format!("can only be set when {title} type is Localhost");
                errors.push(FieldError::invalid(path, name, detail));
            }
        }
    }
}

fn security(context: &Value, path: &str, errors: &mut Errors) {
    ids(context, path, errors);
    profiles(context, path, errors);
    for (field, supported) in [
        ("fsGroupChangePolicy", &["Always", "OnRootMismatch"]),
        ("seLinuxChangePolicy", &["MountOption", "Recursive"]),
        ("supplementalGroupsPolicy", &["Merge", "Strict"]),
    ] {
        if !context[field].is_null() {
            FieldFormat::OneOf(supported).check(
                &context[field],
                &format!("{path}.{field}"),
                errors,
            );
        }
    }

    for (index, group) in items(&context["supplementalGroups"]).iter().enumerate() {
        let id = group.as_i64().unwrap_or(0);
        if !(0..=i64::from(i32::MAX)).contains(&id) {
            let detail = "must be between 0 and 2147483647, inclusive";
            errors.push(FieldError::invalid(
                format!("{path}.supplementalGroups[{index}]"),
                id,
                detail,
            ));
        }
    }

    let mut seen = BTreeSet::new();
    for (index, sysctl) in items(&context["sysctls"]).iter().enumerate() {
        let name = text(sysctl, "name");
        let path = format!("{path}.sysctls[{index}].name");
        if name.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }
        for message in name::sysctl(name) {
            errors.push(FieldError::invalid(path.clone(), name, message));
        }
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(path, name));
        }
    }
}

/// Validates the use of host namespaces. Sysctls must not affect a namespace that is shared with the node, and
/// `hostPID` cannot be combined with `shareProcessNamespace`.
fn host_namespaces(spec: &Value, path: &str, errors: &mut Errors) {
    const IPC_SYSCTLS: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
    for (index, sysctl) in items(&spec["securityContext"]["sysctls"])
        .iter()
        .enumerate()
    {
        let name = text(sysctl, "name");
        let dotted = name.replace('/', ".");
        for (host, prefixes) in [("hostNetwork", &["net."][..]), ("hostIPC", &IPC_SYSCTLS)] {
            if spec[host] == true && prefixes.iter().any(|start| dotted.starts_with(start)) {
                let field = format!("{path}.securityContext.sysctls[{index}].name");
                let detail = format!("may not be specified when '{host}' is true");
                errors.push(FieldError::invalid(field, name, detail));
            }
        }
    }
    if spec["hostPID"] == true && spec["shareProcessNamespace"] == true {
        let field = format!("{path}.securityContext.shareProcessNamespace");
        let detail = "ShareProcessNamespace and HostPID cannot both be enabled";
        errors.push(FieldError::invalid(field, true, detail));
    }
}

/// Validates a pod's user namespace setting. `hostUsers: false` cannot be combined with host namespaces or block
/// devices. `procMount: Unmasked` requires `hostUsers: false`.
fn user_namespace(spec: &Value, path: &str, errors: &mut Errors) {
    let has_user_namespace = spec["hostUsers"] == false;
    for field in ["hostNetwork", "hostPID", "hostIPC"] {
        if has_user_namespace && spec[field] == true {
            let field = format!("{path}.{field}");
            errors.push(FieldError::forbidden(field, "when `hostUsers` is false"));
        }
    }
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (index, container) in items(&spec[list]).iter().enumerate() {
            if has_user_namespace && !items(&container["volumeDevices"]).is_empty() {
                let field = format!("{path}.{list}[{index}].volumeDevices");
                errors.push(FieldError::forbidden(field, "when `hostUsers` is false"));
            }
            let context = &container["securityContext"];
            let path = format!("{path}.{list}[{index}].securityContext");
            if !context["procMount"].is_null() {
                let supported = ["Default", "Unmasked"];
                one_of(context, &path, "procMount", &supported, errors);
            }
            if !has_user_namespace && context["procMount"] == "Unmasked" {
                let detail = "`hostUsers` must be false to use `Unmasked`";
                let field = format!("{path}.procMount");
                errors.push(FieldError::invalid(field, "Unmasked", detail));
            }
        }
    }
}

fn dns_config(spec: &Value, path: &str, errors: &mut Errors) {
    /// Maximum number of nameservers, which is the limit of glibc's resolver.
    const MAX_NAMESERVERS: usize = 3;
    const MAX_SEARCHES: usize = 32;
    let path = format!("{path}.dnsConfig");
    let config = &spec["dnsConfig"];
    let servers = items(&config["nameservers"]);
    if text(spec, "dnsPolicy") == "None" {
        if config.is_null() {
            let detail = "must provide `dnsConfig` when `dnsPolicy` is None";
            errors.push(FieldError::required(path, detail));
            return;
        }
        if servers.is_empty() {
            let detail = "must provide at least one DNS nameserver when `dnsPolicy` is None";
            errors.push(FieldError::required(format!("{path}.nameservers"), detail));
        }
    }

    if servers.len() > MAX_NAMESERVERS {
        errors.push(FieldError::too_many(
            format!("{path}.nameservers"),
            servers.len(),
            MAX_NAMESERVERS,
        ));
    }

    for (index, server) in servers.iter().enumerate() {
        let server = server.as_str().unwrap_or("");
        for message in address::strict(server) {
            errors.push(FieldError::invalid(
                format!("{path}.nameservers[{index}]"),
                server,
                message,
            ));
        }
    }

    let searches = items(&config["searches"]);
    if searches.len() > MAX_SEARCHES {
        errors.push(FieldError::too_many(
            format!("{path}.searches"),
            searches.len(),
            MAX_SEARCHES,
        ));
    }

    for (index, option) in items(&config["options"]).iter().enumerate() {
        if text(option, "name").is_empty() {
            errors.push(FieldError::required(
                format!("{path}.options[{index}]"),
                "must not be empty",
            ));
        }
    }
}

fn readiness_gates(spec: &Value, path: &str, errors: &mut Errors) {
    for (index, gate) in items(&spec["readinessGates"]).iter().enumerate() {
        let condition = text(gate, "conditionType");
        for message in name::qualified(condition) {
            let path = format!("{path}.readinessGates[{index}].conditionType");
            errors.push(FieldError::invalid(path, condition, message));
        }
    }
    let mut seen = BTreeSet::new();
    for (index, gate) in items(&spec["schedulingGates"]).iter().enumerate() {
        let gate = text(gate, "name");
        let path = format!("{path}.schedulingGates[{index}].name");
        for message in name::qualified(gate) {
            errors.push(FieldError::invalid(path.clone(), gate, message));
        }
        if !seen.insert(gate) {
            errors.push(FieldError::duplicate(path, gate));
        }
    }
}

/// Validates a pod spec update. An update may change container images, add tolerations, remove scheduling gates and
/// shorten `activeDeadlineSeconds`. While the pod has scheduling gates, an update may also narrow its node selector and
/// node affinity.
pub fn update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = &new["spec"];
    let old = &old["spec"];
    if new == old {
        return;
    }

    for list in ["containers", "initContainers"] {
        if items(&new[list]).len() != items(&old[list]).len() {
            let detail = "pod updates may not add or remove containers";
            errors.push(FieldError::forbidden(format!("spec.{list}"), detail));
            return;
        }
    }

    match (
        old["activeDeadlineSeconds"].as_i64(),
        new["activeDeadlineSeconds"].as_i64(),
    ) {
        (Some(before), Some(after)) if after > before => {
            let detail = "must be less than or equal to previous value";
            errors.push(FieldError::invalid(
                "spec.activeDeadlineSeconds",
                after,
                detail,
            ));
        }
        (Some(_), None) => {
            let detail = "must not update from a positive integer to nil value";
            errors.push(FieldError::invalid(
                "spec.activeDeadlineSeconds",
                Value::Null,
                detail,
            ));
        }
        _ => {}
    }

    tolerations(new, old, errors);
    // In a copy of the new pod spec, reset the mutable fields to their old values. If the copy still differs from the
    // old spec, the update changed an immutable field.
    let mut masked = new.clone();
    for list in ["containers", "initContainers"] {
        for (index, container) in items(&old[list]).iter().enumerate() {
            if masked[list][index].is_object() && !items(&new[list])[index]["image"].is_null() {
                masked[list][index]["image"] = container["image"].clone();
            }
        }
    }

    let still_gated = items(&new["schedulingGates"])
        .iter()
        .all(|gate| items(&old["schedulingGates"]).contains(gate));
    let mut mutable = vec!["activeDeadlineSeconds", "tolerations"];
    if still_gated {
        mutable.push("schedulingGates");
    } else {
        let detail = "only deletion is allowed, but found new scheduling gate";
        errors.push(FieldError::forbidden("spec.schedulingGates", detail));
    }

    if !items(&old["schedulingGates"]).is_empty() {
        check_only_narrowed(new, old, errors);
        mutable.push("nodeSelector");
        let is_unchanged = |field: &str| new["affinity"][field] == old["affinity"][field];
        if is_unchanged("podAffinity") && is_unchanged("podAntiAffinity") {
            mutable.push("affinity");
        }
    }

    for field in mutable {
        match old.get(field) {
            Some(value) => masked[field] = value.clone(),
            None => drop(masked.as_object_mut().and_then(|map| map.remove(field))),
        }
    }

    let mut changed = Vec::new();
    differences(&masked, old, "spec", &mut changed);
    if !changed.is_empty() {
        let detail = format!(
            "pod updates may not change fields other than `spec.containers[*].image`,\
             `spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,\
             `spec.tolerations` (only additions to existing tolerations),\
             `spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)\n\
             changed: {}",
            changed.join(", ")
        );
        errors.push(FieldError::forbidden("spec", detail));
    }
}

/// Checks that an update of a pod with scheduling gates only narrows the pod's node selector and node affinity.
fn check_only_narrowed(new: &Value, old: &Value, errors: &mut Errors) {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let mut labels = old["nodeSelector"].as_object().into_iter().flatten();
    if labels.any(|(key, value)| new["nodeSelector"][key] != *value) {
        let detail = "only additions to spec.nodeSelector are allowed (no mutations or deletions)";
        errors.push(FieldError::invalid(
            "spec.nodeSelector",
            new["nodeSelector"].clone(),
            detail,
        ));
    }
    let [after, before] = [new, old]
        .map(|spec| items(&spec["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]));
    let extends = |(after, before): (&Value, &Value)| {
        let mut lists = ["matchExpressions", "matchFields"].into_iter();
        lists.all(|list| items(&after[list]).starts_with(items(&before[list])))
    };
    let is_narrower = after.len() == before.len() && after.iter().zip(before).all(extends);
    if !before.is_empty() && !is_narrower {
        let field = format!("spec.affinity.nodeAffinity.{REQUIRED}.nodeSelectorTerms");
        let detail = "only additions to the existing terms are allowed (no mutations or deletions)";
        errors.push(FieldError::invalid(field, after.to_vec(), detail));
    }
}

fn tolerations(new: &Value, old: &Value, errors: &mut Errors) {
    let without_seconds = |toleration: &Value| {
        let mut toleration = toleration.clone();
        toleration
            .as_object_mut()
            .map(|map| map.remove("tolerationSeconds"));
        toleration.to_string()
    };
    let new_tolerations: BTreeSet<String> = items(&new["tolerations"])
        .iter()
        .map(without_seconds)
        .collect();
    if !items(&old["tolerations"])
        .iter()
        .all(|toleration| new_tolerations.contains(&without_seconds(toleration)))
    {
        let detail = "existing toleration can not be modified except its tolerationSeconds";
        errors.push(FieldError::forbidden("spec.tolerations", detail));
    }
}

/// Collects the paths at which two values differ, descending into maps and into lists of equal length.
fn differences(new: &Value, old: &Value, path: &str, changed: &mut Vec<String>) {
    match (new, old) {
        (Value::Object(after), Value::Object(before)) => {
            for key in after
                .keys()
                .chain(before.keys().filter(|key| !after.contains_key(*key)))
            {
                differences(&new[key], &old[key], &format!("{path}.{key}"), changed);
            }
        }
        (Value::Array(after), Value::Array(before)) if after.len() == before.len() => {
            for (index, (after, before)) in after.iter().zip(before).enumerate() {
                differences(after, before, &format!("{path}[{index}]"), changed);
            }
        }
        _ if new == old => {}
        _ => changed.push(path.to_owned()),
    }
}

/// Validates an update through `pods/ephemeralcontainers`.
pub fn ephemeral_update(new: &Value, old: &Value, errors: &mut Errors) {
    let added = super::index_by(&new["spec"]["ephemeralContainers"], "name");
    for (index, before) in items(&old["spec"]["ephemeralContainers"])
        .iter()
        .enumerate()
    {
        let name = text(before, "name");
        match added.get(name).copied() {
            None => {
                let detail = format!("existing ephemeral containers {name:?} may not be removed\n");
                errors.push(FieldError::forbidden("spec.ephemeralContainers", detail));
            }
            Some(after) if after != before => {
                let detail = format!("existing ephemeral containers {name:?} may not be changed\n");
                errors.push(FieldError::forbidden(
                    format!("spec.ephemeralContainers[{index}]"),
                    detail,
                ));
            }
            Some(_) => {}
        }
    }
}
