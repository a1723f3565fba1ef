//! Converts analysis findings into status updates. An object gets an update if it has findings, or if its status still
//! shows findings that have been resolved. No updates are produced once all statuses are up to date.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use trireme_model::istio::{self, Condition};
use trireme_model::kinds::Kind;
use trireme_reconcile::{
    Action, EventKind, EventRecord, Intent, ObjectKey, Plan, Regarding, Subresource,
};

use super::{Concern, Finding, by_object, gateway_api};
use crate::mesh::Mesh;

/// A status that must be written to an Istio object to reflect the results of configuration analysis, and the Warning
/// events to record with it.
#[derive(Debug, Clone, PartialEq)]
pub struct StatusUpdate {
    pub kind: &'static Kind,
    pub key: ObjectKey,
    /// UID of the analyzed object, used as a precondition so that a recreated object is not updated.
    pub uid: String,
    pub resource_version: String,
    /// The complete `status`, including the fields that other controllers wrote.
    pub status: Value,
    /// The reason and message of each Warning event to record. There is one event for each problem that the object's
    /// status does not show yet.
    pub warnings: Vec<(&'static str, String)>,
}

/// Returns an update for each status that is out of date. `now` is the transition time for conditions that change.
pub fn pending_updates(mesh: &Mesh, now: Timestamp) -> Vec<StatusUpdate> {
    let mut found = by_object(mesh);
    let mut due = Vec::new();
    let view = mesh.view();
    let mut visit = |kind: &'static str,
                     key: &ObjectKey,
                     metadata: &ObjectMeta,
                     status: Option<&istio::Status>| {
        let findings = found.remove(&(kind, key.clone())).unwrap_or_default();
        due.extend(status_update(kind, key, metadata, status, &findings, now));
    };
    macro_rules! each {
        ($kind:literal, $objects:expr) => {
            for (key, object) in &$objects {
                visit($kind, key, &object.metadata, object.status.as_ref());
            }
        };
    }
    each!("VirtualService", view.virtual_services);
    each!("DestinationRule", view.destination_rules);
    each!("Gateway", view.gateways);
    each!("ServiceEntry", view.service_entries);
    each!("Sidecar", view.sidecars);
    each!("EnvoyFilter", view.envoy_filters);
    each!("PeerAuthentication", view.peer_authentications);
    each!("AuthorizationPolicy", view.authorization_policies);
    each!("RequestAuthentication", view.request_authentications);
    each!("ClusterRbacConfig", view.rbac_configs);
    each!("ServiceRole", view.roles);
    each!("ServiceRoleBinding", view.role_bindings);
    each!("Telemetry", view.telemetries);
    for (key, object) in &view.authentication_policies {
        visit(
            super::policies::policy_kind(key),
            key,
            &object.metadata,
            object.status.as_ref(),
        );
    }
    due
}

/// The field manager for status updates and the reporting component for events.
pub const CONTROLLER: &str = "mesh-conditions";

/// Returns the writes that the mesh status controller must perform. Each object with an outdated status gets a status
/// patch with UID and resource version preconditions, and a Warning event for each newly found problem. The plan also
/// includes Ingress address updates and Gateway API reconciliation. It is empty if everything is up to date.
pub fn plan(mesh: &Mesh, now: Timestamp) -> Plan {
    let mut plan = Plan::default();
    for due in pending_updates(mesh, now) {
        let regarding = Regarding {
            kind: due.kind.clone(),
            namespace: due.key.namespace.clone(),
            name: due.key.name.clone(),
            uid: due.uid.clone(),
            resource_version: due.resource_version.clone(),
        };
        let mut status = due.status;
        if status.get("validationMessages").is_none() {
            // A merge patch leaves omitted fields unchanged, so clear `validationMessages` explicitly.
            status["validationMessages"] = Value::Null;
        }

        let patch = json!({
            "metadata": {"uid": due.uid, "resourceVersion": due.resource_version},
            "status": status,
        });
        let intent = |action, event| Intent {
            controller: CONTROLLER,
            reason: format!(
                "update the status conditions of {} {}",
                due.kind.kind(),
                due.key
            ),
            action,
            wave: 0,
            event,
            absent: Vec::new(),
            failure_event: None,
        };

        let mut events = due
            .warnings
            .into_iter()
            .map(|(reason, message)| EventRecord {
                regarding: regarding.clone(),
                kind: EventKind::Warning,
                reason,
                message,
            });
        let action = Action::Patch {
            kind: due.kind.clone(),
            namespace: due.key.namespace.clone(),
            name: due.key.name.clone(),
            subresource: Subresource::Status,
            patch,
        };
        plan.intents.push(intent(action, events.next()));
        plan.intents.extend(events.map(|event| Intent {
            wave: 1,
            ..intent(Action::Record, Some(event))
        }));
    }

    plan.intents.extend(super::addresses::intents(mesh.view()));
    plan.intents.extend(gateway_api::intents(mesh, now));
    plan
}

/// Returns the newest version of a kind, which is used for status writes.
fn status_kind(kind: &'static str) -> Option<&'static Kind> {
    let mut all = Mesh::watched().iter().copied();
    all.find(|existing| existing.kind() == kind && existing.group() != istio::gateway_api::GROUP)
}

fn status_update(
    kind: &'static str,
    key: &ObjectKey,
    metadata: &ObjectMeta,
    status: Option<&istio::Status>,
    findings: &[Finding],
    now: Timestamp,
) -> Option<StatusUpdate> {
    let before = status.cloned().unwrap_or_default();
    let mut after = before.clone();
    let mut warnings = Vec::new();
    for concern in Concern::ALL {
        let (name, failing_status) = concern.condition();
        let matching: Vec<&Finding> = findings
            .iter()
            .filter(|finding| finding.concern == concern)
            .collect();
        let existing = before
            .conditions
            .iter()
            .position(|condition| condition.r#type == name);
        let desired = match (matching.first(), existing) {
            (None, None) => continue,
            (Some(first), _) => {
                let messages: Vec<String> = matching
                    .iter()
                    .map(|finding| message_with_code(finding))
                    .collect();
                (failing_status, first.reason, messages.join("; "))
            }
            (None, Some(_)) => {
                let passing_status = if failing_status == "True" {
                    "False"
                } else {
                    "True"
                };
                (passing_status, "AllGood", String::new())
            }
        };

        let previous_message = existing.map(|index| before.conditions[index].message.clone());
        let previous_message = previous_message.unwrap_or_default();
        for finding in &matching {
            if !previous_message.contains(&message_with_code(finding)) {
                warnings.push((finding.reason, message_with_code(finding)));
            }
        }

        let (state, reason, message) = desired;
        match existing {
            Some(index) => {
                let condition = &mut after.conditions[index];
                if condition.status != state {
                    condition.last_transition_time = Some(now.to_string());
                }
                condition.status = state.to_owned();
                condition.reason = reason.to_owned();
                condition.message = message;
            }
            None => after.conditions.push(Condition {
                r#type: name.to_owned(),
                status: state.to_owned(),
                reason: reason.to_owned(),
                message,
                last_transition_time: Some(now.to_string()),
                ..Condition::default()
            }),
        }
    }

    // Also list the Istio analysis codes (such as `IST0101`) in `status.validationMessages`, which is the field that
    // Istio's tools read.
    let coded: BTreeSet<&Finding> = findings
        .iter()
        .filter(|finding| !finding.code.is_empty())
        .collect();
    let mut messages: Vec<Value> = coded
        .into_iter()
        .map(|finding| json!({"type": {"name": finding.reason, "code": finding.code}, "level": "WARNING"}))
        .collect();

    // `validationMessages` entries do not include the message text, so findings that differ only in their text produce
    // duplicate entries.
    messages.dedup();
    after.validation_messages = messages;
    if after == before {
        return None;
    }

    Some(StatusUpdate {
        kind: status_kind(kind)?,
        key: key.clone(),
        uid: metadata.uid.clone().unwrap_or_default(),
        resource_version: metadata.resource_version.clone().unwrap_or_default(),
        status: serde_json::to_value(&after).ok()?,
        warnings,
    })
}

fn message_with_code(finding: &Finding) -> String {
    match finding.code {
        "" => finding.message.clone(),
        code => format!("[{code}] {}", finding.message),
    }
}
