//! Validation of pod spec fields that exclude other fields.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::status::{Errors, FieldError};

/// Validates the `spec` of a pod or pod template at `path`.
pub fn check(spec: &Value, path: &str, errors: &mut Errors) {
    windows_options(spec, path, errors);
    hostname_override(spec, path, errors);
    label_keys(spec, path, errors);
    claim_template_metadata(spec, path, errors);
    if !items(&spec["resources"]["claims"]).is_empty() {
        let detail = "claims may not be set for Resources at pod-level";
        errors.push(FieldError::forbidden(
            format!("{path}.resources.claims"),
            detail,
        ));
    }
}

fn hostname_override(spec: &Value, path: &str, errors: &mut Errors) {
    /// Linux's `HOST_NAME_MAX`.
    const MAX_HOSTNAME_BYTES: usize = 64;
    let Some(hostname) = spec["hostnameOverride"].as_str() else {
        return;
    };
    let path = format!("{path}.hostnameOverride");
    for field in ["setHostnameAsFQDN", "hostNetwork"] {
        if spec[field] == true {
            let detail = format!("may not be specified when {field} is true");
            errors.push(FieldError::forbidden(path.clone(), detail));
        }
    }
    if hostname.len() > MAX_HOSTNAME_BYTES {
        errors.push(FieldError::too_long(path, MAX_HOSTNAME_BYTES));
    }
}

fn windows_options(spec: &Value, path: &str, errors: &mut Errors) {
    if spec["os"]["name"] != "linux" {
        return;
    }
    let mut forbid = |owner: &Value, path: &str| {
        if !owner["securityContext"]["windowsOptions"].is_null() {
            let field = format!("{path}.securityContext.windowsOptions");
            errors.push(FieldError::forbidden(
                field,
                "windows options cannot be set for a linux pod",
            ));
        }
    };
    forbid(spec, path);
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for (index, container) in items(&spec[list]).iter().enumerate() {
            forbid(container, &format!("{path}.{list}[{index}]"));
        }
    }
}

/// Returns the field path and the value of each pod affinity and anti-affinity term.
pub(super) fn affinity_terms<'a>(spec: &'a Value, path: &str) -> Vec<(String, &'a Value)> {
    const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";
    let mut terms = Vec::new();
    for field in ["podAffinity", "podAntiAffinity"] {
        let affinity = &spec["affinity"][field];
        for (index, term) in items(&affinity[REQUIRED]).iter().enumerate() {
            terms.push((format!("{path}.affinity.{field}.{REQUIRED}[{index}]"), term));
        }
        for (index, weighted) in items(&affinity[PREFERRED]).iter().enumerate() {
            let path = format!("{path}.affinity.{field}.{PREFERRED}[{index}].podAffinityTerm");
            terms.push((path, &weighted["podAffinityTerm"]));
        }
    }
    terms
}

/// Rejects an affinity term that has a key in both `matchLabelKeys` and `mismatchLabelKeys`, and so matches no pod.
fn label_keys(spec: &Value, path: &str, errors: &mut Errors) {
    for (path, term) in affinity_terms(spec, path) {
        let mismatched: BTreeSet<_> = items(&term["mismatchLabelKeys"])
            .iter()
            .map(Value::as_str)
            .collect();
        for (index, key) in items(&term["matchLabelKeys"]).iter().enumerate() {
            if mismatched.contains(&key.as_str()) {
                let detail = "exists in both matchLabelKeys and mismatchLabelKeys";
                errors.push(FieldError::invalid(
                    format!("{path}.matchLabelKeys[{index}]"),
                    key.clone(),
                    detail,
                ));
            }
        }
    }
}

/// Rejects metadata of an ephemeral volume's claim template that the claim would not get.
fn claim_template_metadata(spec: &Value, path: &str, errors: &mut Errors) {
    for (index, volume) in items(&spec["volumes"]).iter().enumerate() {
        let metadata = &volume["ephemeral"]["volumeClaimTemplate"]["metadata"];
        for field in [
            "name",
            "generateName",
            "namespace",
            "ownerReferences",
            "finalizers",
        ] {
            if !metadata[field].is_null() && metadata[field] != "" {
                let path = format!(
                    "{path}.volumes[{index}].ephemeral.volumeClaimTemplate.metadata.{field}"
                );
                errors.push(FieldError::forbidden(path, "cannot be set"));
            }
        }
    }
}
