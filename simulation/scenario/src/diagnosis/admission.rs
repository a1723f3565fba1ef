//! Diagnosis rules for requests that admission rejects: webhooks, quotas, LimitRanges and Pod Security.

use serde_json::Value;
use trireme_model::meta;

use super::evidence::Evidence;
use crate::Rule;
use crate::Workload;
use crate::finding::Findings;
use crate::json::{entries, items};
use crate::manifests::Webhook;

/// The fields of a security context that a rejection by Pod Security can name.
const SECURITY_FIELDS: [&str; 6] = [
    "privileged",
    "allowPrivilegeEscalation",
    "capabilities",
    "runAsNonRoot",
    "runAsUser",
    "seccompProfile",
];
/// The fields of a LimitRange, each with a phrase of the rejections that it causes.
const LIMIT_RANGE_FIELDS: [(&str, &str); 4] = [
    ("max", "maximum "),
    ("min", "minimum "),
    ("maxLimitRequestRatio", "ratio"),
    ("default", "must be less than or equal to"),
];

/// Explains why admission rejected a request about a workload's pods.
pub(super) fn explain_rejection(
    evidence: &Evidence,
    workload: &Workload,
    message: &str,
    findings: &mut Findings,
) {
    let manifests = evidence.manifests;
    if let Some(webhook) = manifests
        .webhooks()
        .find(|webhook| message.contains(&format!("webhook {}", webhook.spec["name"])))
    {
        return explain_webhook(workload, &webhook, findings);
    }

    // The usage that a quota reports includes the load generators.
    let cause = message
        .split_once("forbidden: ")
        .map_or(message, |(_, cause)| cause);
    let cause = cause
        .split(", used:")
        .next()
        .unwrap_or_default()
        .trim_end_matches('.');
    let explanation = format!("A pod of {} was rejected: {cause}.", workload.id);

    let is_exceeded =
        |quota: &&Value| cause.contains(&format!("exceeded quota: {},", meta::name(quota)));
    if let Some(quota) = manifests
        .in_namespace("ResourceQuota", workload.namespace())
        .find(is_exceeded)
    {
        return findings.add(
            Rule::Admission,
            quota,
            "spec.hard",
            &explanation,
            "Leave room for the additional pods of a rollout and of a failover.",
        );
    }

    for range in manifests.in_namespace("LimitRange", workload.namespace()) {
        for (index, limit) in items(&range["spec"]["limits"]).iter().enumerate() {
            for (field, _) in LIMIT_RANGE_FIELDS
                .into_iter()
                .filter(|(_, phrase)| cause.contains(phrase))
            {
                if let Some((resource, _)) =
                    entries(&limit[field]).find(|(resource, _)| cause.contains(*resource))
                {
                    return findings.add(
                        Rule::Admission,
                        range,
                        &format!("spec.limits[{index}].{field}.{resource}"),
                        &explanation,
                        "Change either this value or the pod's resources.",
                    );
                }
            }
        }
    }
    findings.add(
        Rule::Admission,
        workload.object,
        &rejected_field(evidence, workload, cause),
        &explanation,
        "Make the pods meet that requirement.",
    );
}

/// Returns the field of the pod template that a rejection is about.
fn rejected_field(evidence: &Evidence, workload: &Workload, cause: &str) -> String {
    let is_named = |name: &str| {
        cause.contains(&format!("\"{name}\""))
            || cause
                .split([';', ','])
                .any(|part| part.ends_with(&format!("for: {name}")))
    };
    let container = workload
        .containers()
        .find(|container| is_named(container.name()))
        .unwrap_or_else(|| evidence.main_container(workload));

    if let Some((_, violations)) = cause.split_once("PodSecurity") {
        return match SECURITY_FIELDS
            .into_iter()
            .find(|field| violations.contains(field))
        {
            Some(field) => container.field(&format!("securityContext.{field}")),
            None => workload.pod_field("securityContext"),
        };
    }
    match ["limit", "request"]
        .into_iter()
        .find(|section| cause.contains(section))
    {
        Some(section) => container.field(&format!("resources.{section}s")),
        None => container.path,
    }
}

fn explain_webhook(workload: &Workload, webhook: &Webhook, findings: &mut Findings) {
    findings.add(
        Rule::WebhookOutage,
        webhook.configuration,
        &format!("{}.failurePolicy", webhook.path),
        &format!("The webhook was unavailable, so requests for the pods of {} were rejected.", workload.id),
        "Keep the webhook reachable, or narrow its rules. Use Ignore only if it enforces no security policy.",
    );
}
