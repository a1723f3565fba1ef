//! Errors specific to the API server, with Kubernetes' messages. [`Status`] has constructors for the rest.

use serde_json::{Value, json};
use trireme_model::kinds::NAMESPACE;
use trireme_model::status::Status;

use crate::request::identity::Identity;

/// `Retry-After` while the cluster has no leader. Elections take well under a second.
pub const RETRY_AFTER_SECONDS: u32 = 1;

pub fn namespace_not_found(name: &str) -> Status {
    Status::not_found(NAMESPACE, name)
}

/// Returns the 403 error for a resource request that authorization denied.
pub fn forbidden_resource(
    identity: &Identity,
    verb: &str,
    group: &str,
    resource: &str,
    subresource: &str,
    namespace: Option<&str>,
    name: &str,
) -> Status {
    let full = if subresource.is_empty() {
        resource.to_owned()
    } else {
        format!("{resource}/{subresource}")
    };
    let scope = match namespace {
        Some(namespace) => format!("in the namespace {namespace:?}"),
        None => "at the cluster scope".to_owned(),
    };
    let group_resource = if group.is_empty() {
        resource.to_owned()
    } else {
        format!("{resource}.{group}")
    };

    let subject = if name.is_empty() {
        group_resource
    } else {
        format!("{group_resource} {name:?}")
    };
    let mut details = json!({ "kind": resource });
    if !name.is_empty() {
        details["name"] = name.into();
    }
    if !group.is_empty() {
        details["group"] = group.into();
    }

    let user = &identity.user;
    let message = format!(
        "{subject} is forbidden: User {user:?} cannot {verb} resource {full:?} in API group {group:?} {scope}"
    );
    Status::new(403, "Forbidden", message, Some(details))
}

pub fn forbidden_path(identity: &Identity, verb: &str, path: &str) -> Status {
    let message = format!(
        "forbidden: User {:?} cannot {verb} path {path:?}",
        identity.user
    );
    Status::new(403, "Forbidden", message, Some(json!({})))
}

pub fn too_large(limit_bytes: usize) -> Status {
    Status::new(
        413,
        "RequestEntityTooLarge",
        format!("Request entity too large: limit is {limit_bytes}"),
        None,
    )
}

/// Returns a 503 error for a temporary condition. The client should retry.
pub fn unavailable(message: impl Into<String>) -> Status {
    Status::new(503, "ServiceUnavailable", message, retry_after())
}

/// Returns the error for a resourceVersion that this server has not reached yet.
pub fn version_too_large(requested: u64, current: u64) -> Status {
    Status::new(
        504,
        "Timeout",
        format!("Timeout: Too large resource version: {requested}, current: {current}"),
        Some(json!({
            "causes": [{ "reason": "ResourceVersionTooLarge", "message": "Too large resource version" }],
            "retryAfterSeconds": RETRY_AFTER_SECONDS,
        })),
    )
}

/// Returns the error for a watch from a resourceVersion that the cluster has never reached. The status is 410 Gone,
/// because that is the only status after which every client library lists again.
pub fn version_from_the_future(requested: u64, current: u64) -> Status {
    Status {
        details: Some(json!({
            "causes": [{ "reason": "ResourceVersionTooLarge", "message": "Too large resource version" }],
        })),
        ..Status::expired(format!(
            "Too large resource version: {requested}, current: {current}"
        ))
    }
}

fn retry_after() -> Option<Value> {
    Some(json!({ "retryAfterSeconds": RETRY_AFTER_SECONDS }))
}
