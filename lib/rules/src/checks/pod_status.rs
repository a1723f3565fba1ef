//! Pod status validation.
//!
//! For most status updates, the API server decodes only the fields of the spec that these checks read. Its
//! `partial_pod.rs` lists them.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{FieldFormat, FieldFormats, field_format, name};

use super::address::ADDRESS;
use super::container;

pub const FIELD_FORMATS: FieldFormats = &[
    ("status.conditions[]", FieldFormat::RequiredField("type")),
    (
        "status.conditions[].type",
        FieldFormat::Name(name::qualified),
    ),
    (
        "status.conditions[].observedGeneration",
        FieldFormat::NotNegative,
    ),
    ("status.observedGeneration", FieldFormat::NotNegative),
    ("status.nominatedNodeName", FieldFormat::SUBDOMAIN),
    ("status.podIP", ADDRESS),
    ("status.podIPs", FieldFormat::Custom(one_per_family)),
    ("status.podIPs[]", FieldFormat::RequiredField("ip")),
    ("status.podIPs[].ip", ADDRESS),
    ("status.hostIPs", FieldFormat::Custom(one_per_family)),
    ("status.hostIPs[]", FieldFormat::RequiredField("ip")),
    ("status.hostIPs[].ip", ADDRESS),
    (
        "status.initContainerStatuses[].user.linux",
        FieldFormat::Custom(user),
    ),
    (
        "status.containerStatuses[].user.linux",
        FieldFormat::Custom(user),
    ),
    (
        "status.ephemeralContainerStatuses[].user.linux",
        FieldFormat::Custom(user),
    ),
    ("status.resourceClaimStatuses", FieldFormat::Keyed("name")),
];

fn one_per_family(list: &Value, path: &str, errors: &mut Errors) {
    let ipv6_count = items(list)
        .iter()
        .filter(|entry| text(entry, "ip").contains(':'))
        .count();
    if ipv6_count > 1 || items(list).len() - ipv6_count > 1 {
        let detail = "may specify no more than one IP for each IP family";
        errors.push(FieldError::invalid(path, list.clone(), detail));
    }
}

fn user(user: &Value, path: &str, errors: &mut Errors) {
    let ids = ["uid", "gid", "supplementalGroups[]"].map(|field| (field, FieldFormat::NotNegative));
    field_format::check(&ids, user, path, errors);
}

/// Validates `status.resourceClaimStatuses` against `spec.resourceClaims`.
fn claims(pod: &Value, errors: &mut Errors) {
    let entries = items(&pod["spec"]["resourceClaims"]);
    for (index, claim_status) in items(&pod["status"]["resourceClaimStatuses"])
        .iter()
        .enumerate()
    {
        let path = format!("status.resourceClaimStatuses[{index}]");
        if !claim_status["resourceClaimName"].is_null() {
            FieldFormat::NON_EMPTY_SUBDOMAIN.check(
                &claim_status["resourceClaimName"],
                &format!("{path}.resourceClaimName"),
                errors,
            );
        }
        if entries
            .iter()
            .all(|entry| entry["name"] != claim_status["name"])
        {
            let detail = "must match the name of an entry in `spec.resourceClaims`";
            errors.push(FieldError::invalid(
                format!("{path}.name"),
                text(claim_status, "name"),
                detail,
            ));
        }
    }
}

/// Rejects the nomination of a node for a pod that is already bound.
fn nomination(new: &Value, old: &Value, errors: &mut Errors) {
    let is_bound = !text(&old["spec"], "nodeName").is_empty();
    let nominated = text(&new["status"], "nominatedNodeName");
    if is_bound && !nominated.is_empty() && nominated != text(&old["status"], "nominatedNodeName") {
        let detail = "may not be set on pods that are already bound to a node";
        errors.push(FieldError::forbidden("status.nominatedNodeName", detail));
    }
}

/// Validates a pod status update. A terminated container that cannot be restarted must stay terminated.
pub fn update(new: &Value, old: &Value, errors: &mut Errors) {
    let first = &new["status"]["hostIPs"][0];
    if !first.is_null() && text(first, "ip") != text(&new["status"], "hostIP") {
        let field = "status.hostIPs[0].ip";
        let detail = "must be equal to `hostIP`";
        errors.push(FieldError::invalid(field, text(first, "ip"), detail));
    }

    nomination(new, old, errors);
    claims(new, errors);
    let before = &old["status"]["qosClass"];
    if !before.is_null() && new["status"]["qosClass"] != *before {
        let after = new["status"]["qosClass"].clone();
        errors.push(FieldError::invalid(
            "status.qosClass",
            after,
            "field is immutable",
        ));
    }

    let statuses = super::index_by(&old["status"]["containerStatuses"], "name");
    for (index, after) in items(&new["status"]["containerStatuses"])
        .iter()
        .enumerate()
    {
        let previous_termination = statuses
            .get(trireme_model::json::text(after, "name"))
            .map(|before| &before["state"]["terminated"])
            .filter(|terminated| !terminated.is_null());
        let Some(terminated) = previous_termination else {
            continue;
        };
        let code = terminated["exitCode"].as_i64().unwrap_or(0);
        if !after["state"]["terminated"].is_null()
            || container::may_restart(&old["spec"], text(after, "name"), code)
        {
            continue;
        }
        let path = format!("status.containerStatuses[{index}].state");
        errors.push(FieldError::forbidden(
            path,
            "may not be transitioned to non-terminated state",
        ));
    }
}
