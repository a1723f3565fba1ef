//! Diagnosis rules for requests that admission rejects: webhooks, quotas, LimitRanges and Pod Security.

use k8s_openapi::api::core::v1::LimitRangeSpec;

use super::Suspect;
use crate::cause::{Constraint, Plugin, RejectedField, Rejection};
use crate::finding::Findings;
use crate::{Rule, Symptom};

/// Explains why admission rejected a request about a workload's pods.
pub(super) fn explain_rejection(workload: &Suspect, symptom: &Symptom, findings: &mut Findings) {
    let rejection = Rejection::parse(&symptom.message);
    let manifests = workload.evidence.manifests;
    let id = &workload.id;
    let explanation = format!("A pod of {id} was rejected: {}.", rejection.reason);

    match &rejection.plugin {
        Plugin::Webhook(name) => {
            let mut webhooks = manifests.webhooks();
            if let Some(webhook) = webhooks.find(|webhook| webhook.spec.name == *name) {
                let field = format!("{}.failurePolicy", webhook.path);
                return findings
                    .add(Rule::WebhookOutage, webhook.configuration, &field)
                    .because(format!("The webhook was unavailable, so requests for the pods of {id} were rejected."))
                    .suggest("Keep the webhook reachable, or narrow its rules. Use Ignore only if it enforces no security policy.");
            }
        }
        Plugin::ResourceQuota(name) => {
            let quota_id = manifests.id_in(workload.namespace(), name);
            if let Some(quota) = manifests.object("ResourceQuota", &quota_id) {
                return findings
                    .add(Rule::Admission, quota, "spec.hard")
                    .because(explanation)
                    .suggest("Leave room for the additional pods of a rollout and of a failover.");
            }
        }
        Plugin::LimitRanger(violations) => {
            for range in manifests.all_in(workload.namespace()) {
                if let Some(field) = violated_field(range.spec, violations) {
                    return findings
                        .add(Rule::Admission, range.object, &field)
                        .because(explanation)
                        .suggest("Change either this value or the pod's resources.");
                }
            }
        }
        Plugin::Other => {}
    }
    let field = rejected_field(workload, &rejection);
    findings
        .add(Rule::Admission, workload.object, &field)
        .because(explanation)
        .suggest("Make the pods meet that requirement.");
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
fn rejected_field(workload: &Suspect, rejection: &Rejection) -> String {
    let container = workload
        .containers()
        .find(|container| rejection.names.iter().any(|name| name == container.name()))
        .unwrap_or_else(|| workload.main_container());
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
