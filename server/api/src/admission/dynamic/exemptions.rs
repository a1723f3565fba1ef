//! Defines which requests are admitted when an admission webhook does not respond, even if its `failurePolicy` is
//! `Fail`.
//!
//! Without these exemptions, a webhook whose pods are gone would keep both itself and the cluster from recovering. The
//! webhook's pods could not be created, nodes could not send heartbeats, and Service endpoints could not be updated. A
//! webhook that responds is still called for every request, and its rejections apply.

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
/// Maximum time to wait for an admission webhook when a system component, such as a controller, makes an ordinary write
/// rather than a heartbeat or status update. It is shorter than the request timeout of those components' API client.
const SYSTEM_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// A webhook is considered hung if a call to it takes at least this long and then fails.
pub(super) const HANG_THRESHOLD: Duration = Duration::from_secs(1);
/// After a call to an admission webhook has hung, writes by system components do not call that webhook for this long.
/// Waiting for the webhook would keep controllers from their other work, and controllers retry failed writes later
/// anyway.
pub(super) const SKIP_AFTER_HANG: Duration = Duration::from_secs(10);

/// Returns the effective timeout for calling a webhook whose configured timeout is `limit`.
pub(super) fn webhook_timeout(review: &Review<'_>, limit: Duration) -> Duration {
    match review.identity().is_system_component() {
        true if is_essential_write(review) => limit.min(ESSENTIAL_WRITE_TIMEOUT),
        true => limit.min(SYSTEM_WRITE_TIMEOUT),
        false => limit,
    }
}

/// Returns true if the write must be admitted even when an admission webhook is down. This covers two kinds of write by
/// system components: status reports, and writes that complete an operation that was already admitted, such as binding
/// a pod or finalizing a deleted object.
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

/// Returns true if the request creates a pod that backs an admission webhook's own Service. `client` is the webhook's
/// `clientConfig`. Such a request is admitted even when the webhook is down. This is safe, because a user who can
/// create such a pod could impersonate the webhook anyway.
pub(super) fn creates_webhook_pod(review: &Review<'_>, client: &Value) -> bool {
    let service = &client["service"];
    let namespace = &service["namespace"];
    let name = &service["name"];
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

/// Returns true for the validation webhook of Istio's `base` chart if istiod's Service does not exist. The built-in mesh
/// takes istiod's place, and has already validated the object.
pub(super) fn is_absent_istiod(review: &Review<'_>, webhook: &str, client: &Value) -> bool {
    let [namespace, name] =
        ["namespace", "name"].map(|field| client["service"][field].as_str().unwrap_or_default());
    webhook == "validation.istio.io"
        && name.starts_with("istiod")
        && review.kind().group().ends_with(".istio.io")
        && matches!(
            review.context().store.read(&SERVICE.key(namespace, name)),
            Ok(None)
        )
}
