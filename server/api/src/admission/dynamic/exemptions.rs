//! What passes a webhook that does not answer, whatever its failure policy says.
//!
//! A webhook whose own pods are gone would otherwise keep itself, and with it the cluster, from coming back: its pods could
//! not be made, nodes could not say that they live, and Services could not learn of new endpoints. A webhook that answers is
//! asked about everything, and its refusals count.

use std::time::Duration;

use serde_json::Value;
use trireme_model::kinds::{
    ENDPOINT_SLICE, ENDPOINTS, EVENT, LEASE, NAMESPACE, NODE, POD, SERVICE, SERVICE_ACCOUNT,
};
use trireme_model::meta;
use trireme_model::selector::LabelSelector;

use crate::admission::review::{Operation, Review};

/// How long a report of the cluster's own parts waits for a webhook: a node that is silent for ten seconds counts as lost.
const ESSENTIAL_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long their other writes do: less than the client that they use.
const SYSTEM_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Who has been waited for so long in vain hangs.
pub(super) const HANG_THRESHOLD: Duration = Duration::from_secs(1);
/// So long after that the cluster's own parts do not wait for it at all: controllers try again, and have other work.
pub(super) const SKIP_AFTER_HANG: Duration = Duration::from_secs(10);

/// The longest that a write waits for a webhook which may take up to `limit`.
pub(super) fn webhook_timeout(review: &Review<'_>, limit: Duration) -> Duration {
    match review.identity().is_system_component() {
        true if is_essential_write(review) => limit.min(ESSENTIAL_WRITE_TIMEOUT),
        true => limit.min(SYSTEM_WRITE_TIMEOUT),
        false => limit,
    }
}

/// Whether the cluster's own parts say here how things are, or carry out what was admitted: bring a pod to its node, let an
/// object go that somebody has deleted.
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

/// Whether an object is deleted because its whole namespace is.
fn is_namespace_cleanup(review: &Review<'_>) -> bool {
    if review.operation() != Operation::Delete || !review.kind().is_namespaced() {
        return false;
    }
    let key = NAMESPACE.key("", review.namespace());
    let stored = review.context().store.read_value(&key);
    matches!(stored, Ok(Some(namespace)) if meta::deletion_timestamp(&namespace).is_some())
}

/// Whether a pod is made that would be the webhook. Who may make it could answer in the webhook's place anyway.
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
    // A Service without a selector leads to whatever somebody writes down.
    selector
        .as_object()
        .is_some_and(|wanted| !wanted.is_empty())
        && LabelSelector::from_json(&serde_json::json!({ "matchLabels": selector }))
            .is_ok_and(|selector| selector.matches(&labels))
}
