//! Diagnosis rules for requests that admission rejects: webhooks, quotas, LimitRanges and Pod Security.

use k8s_openapi::api::core::v1::LimitRangeSpec;

use super::evidence::Evidence;
use crate::cause::{Cause, Constraint, Plugin, RejectedField, Rejection};
use crate::finding::Findings;

use crate::manifests::Webhook;
use crate::{Rule, Symptom, Workload};

/// Explains why admission rejected a request about a workload's pods, if that is the cause of a symptom.
pub(super) fn explain_rejection(
    evidence: &Evidence,
    workload: &Workload,
    symptom: &Symptom,
    findings: &mut Findings,
) {
    let Cause::Rejection(rejection) = &symptom.cause else {
        return;
    };
    let manifests = evidence.manifests;
    let explanation = format!(
        "A pod of {} was rejected: {}.",
        workload.id, rejection.reason
    );

    match &rejection.plugin {
        Plugin::Webhook(name) => {
            if let Some(webhook) = manifests
                .webhooks()
                .find(|webhook| webhook.spec.name == *name)
            {
                return explain_webhook(workload, &webhook, findings);
            }
        }
        Plugin::ResourceQuota(name) => {
            let id = manifests.id_in(workload.namespace(), name);
            if let Some(quota) = manifests.object("ResourceQuota", &id) {
                let suggestion =
                    "Leave room for the additional pods of a rollout and of a failover.";
                return findings.add(
                    Rule::Admission,
                    quota,
                    "spec.hard",
                    &explanation,
                    suggestion,
                );
            }
        }
        Plugin::LimitRanger(violations) => {
            for range in manifests.all_in(workload.namespace()) {
                if let Some(field) = violated_field(range.spec, violations) {
                    let suggestion = "Change either this value or the pod's resources.";
                    return findings.add(
                        Rule::Admission,
                        range.object,
                        &field,
                        &explanation,
                        suggestion,
                    );
                }
            }
        }
        Plugin::Other => {}
    }
    findings.add(
        Rule::Admission,
        workload.object,
        &rejected_field(evidence, workload, rejection),
        &explanation,
        "Make the pods meet that requirement.",
    );
}

/// Returns the first field of a LimitRange that sets one of the violated constraints.
fn violated_field(range: &LimitRangeSpec, violations: &[(Constraint, String)]) -> Option<String> {
    for (index, limit) in range.limits.iter().enumerate() {
        for (constraint, resource) in violations {
            let (field, values) = match constraint {
                Constraint::Max => ("max", &limit.max),
                Constraint::Min => ("min", &limit.min),
                Constraint::MaxLimitRequestRatio => {
                    ("maxLimitRequestRatio", &limit.max_limit_request_ratio)
                }
                Constraint::Default => ("default", &limit.default),
            };
            if values.iter().flatten().any(|(name, _)| name == resource) {
                return Some(format!("spec.limits[{index}].{field}.{resource}"));
            }
        }
    }
    None
}

/// Returns the field of the pod template that a rejection is about.
fn rejected_field(evidence: &Evidence, workload: &Workload, rejection: &Rejection) -> String {
    let container = workload
        .containers()
        .find(|container| rejection.names.iter().any(|name| name == container.name()))
        .unwrap_or_else(|| evidence.main_container(workload));
    match rejection.field {
        RejectedField::PodSecurityContext => workload.pod_field("securityContext"),
        RejectedField::SecurityContext(field) => {
            container.field(&format!("securityContext.{field}"))
        }
        RejectedField::Limits => container.field("resources.limits"),
        RejectedField::Requests => container.field("resources.requests"),
        RejectedField::Unknown => container.path,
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
