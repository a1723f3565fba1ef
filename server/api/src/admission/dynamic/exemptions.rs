//! Requests that bypass an unresponsive admission webhook, regardless of its `failurePolicy`.
//!
//! Without these exemptions, a webhook whose pods are gone would prevent both itself and the cluster from recovering:
//! the webhook's pods could not be created, nodes could not send heartbeats, and Service endpoints could not be
//! updated. A responsive webhook is still called for every request, and its rejections apply.

use std::time::Duration;

use serde_json::Value;
use trireme_model::kinds::{
    ENDPOINT_SLICE, ENDPOINTS, EVENT, LEASE, NAMESPACE, NODE, POD, SERVICE, SERVICE_ACCOUNT,
};
use trireme_model::meta;
use trireme_model::selector::LabelSelector;

use crate::admission::review::{Operation, Review};

/// The webhook timeout for essential writes by system components, such as node heartbeats. It is short because a node
/// is considered lost after ten seconds without a heartbeat.
const ESSENTIAL_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The webhook timeout for non-essential writes by system components. It is shorter than the request timeout of the
/// components' API client.
const SYSTEM_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// A webhook is considered hung if a call to it takes at least this long and then fails.
pub(super) const HANG_THRESHOLD: Duration = Duration::from_secs(1);
/// How long writes by system components skip the call to a webhook after that webhook has hung. Waiting for the webhook
/// would keep controllers from their other work, and controllers retry failed writes later anyway.
pub(super) const SKIP_AFTER_HANG: Duration = Duration::from_secs(10);

/// Returns the effective timeout for calling a webhook whose configured timeout is `limit`.
pub(super) fn webhook_timeout(review: &Review<'_>, limit: Duration) -> Duration {
    match review.identity().is_system_component() {
        true if is_essential_write(review) => limit.min(ESSENTIAL_WRITE_TIMEOUT),
        true => limit.min(SYSTEM_WRITE_TIMEOUT),
        false => limit,
    }
}

/// Returns true if a system component is reporting status or completing an operation that was already admitted, such as
/// binding a pod or finalizing a deleted object.
pub(super) fn is_essential_write(review: &Review<'_>) -> bool {
    if !review.identity().is_system_component() {
        return false;
    }
    let is_terminating = |old: &Value| meta::deletion_timestamp(old).is_some();
    if review.old().is_some_and(is_terminating) || is_namespace_cleanup(review) {
        return true;
    }
    let kind = review.kind();
    match review.subresource() {
        "" => {
            let reports = [LEASE, NODE, EVENT, ENDPOINTS, ENDPOINT_SLICE];
            reports.contains(&kind) && review.operation() != Operation::Delete
        }
        "status" => true,
        "binding" => *kind == *POD,
        "token" => *kind == *SERVICE_ACCOUNT,
        _ => false,
    }
}

/// Returns true if the object is being deleted because its namespace is terminating.
fn is_namespace_cleanup(review: &Review<'_>) -> bool {
    if review.operation() != Operation::Delete || !review.kind().is_namespaced() {
        return false;
    }
    let key = NAMESPACE.key("", review.namespace());
    let stored = review.context().store.read_value(&key);
    matches!(stored, Ok(Some(namespace)) if meta::deletion_timestamp(&namespace).is_some())
}

/// Returns true if the request creates a pod that backs the webhook's Service. Exempting such a request is safe,
/// because a user who can create such a pod could impersonate the webhook anyway.
pub(super) fn creates_webhook_pod(review: &Review<'_>, client: &Value) -> bool {
    let service = &client["service"];
    let (namespace, name) = (&service["namespace"], &service["name"]);
    let (Some(namespace), Some(name)) = (namespace.as_str(), name.as_str()) else {
        return false;
    };
    if !review.creates() || *review.kind() != *POD || review.namespace() != namespace {
        return false;
    }
    let stored = review
        .context()
        .store
        .read_value(&SERVICE.key(namespace, name));
    let Ok(Some(service)) = stored else {
        return false;
    };
    let selector = &service["spec"]["selector"];
    let labels = meta::labels(review.object());
    // A Service without a selector has manually managed endpoints, so no pod is known to back it.
    selector
        .as_object()
        .is_some_and(|selector_labels| !selector_labels.is_empty())
        && LabelSelector::from_json(&serde_json::json!({ "matchLabels": selector }))
            .is_ok_and(|selector| selector.matches(&labels))
}
