//! API errors (`metav1.Status`), with the same messages, codes and reasons as Kubernetes.

mod field;

pub use field::{Errors, FieldError, FieldErrorKind};

use std::borrow::Cow;

use serde_json::{Map, Value, json};

use crate::kinds::Kind;

/// Maximum number of field errors listed in a status. Without a limit, a request could cause one error, with a long
/// message, for every few bytes of input.
pub const MAX_CAUSES: usize = 256;

/// Maximum length of one field path in an error message that can quote many paths. Longer paths are truncated.
const MAX_QUOTED_BYTES: usize = 1024;

/// Returns the text, cut at `MAX_QUOTED_BYTES` and marked with `...` if it is longer.
pub fn abbreviated(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_QUOTED_BYTES {
        return Cow::Borrowed(text);
    }
    Cow::Owned(format!(
        "{}...",
        &text[..text.floor_char_boundary(MAX_QUOTED_BYTES)]
    ))
}

/// An API error. `Display` prints the message.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// HTTP status code.
    pub code: u16,
    /// Machine-readable reason, such as `NotFound`.
    pub reason: String,
    pub message: String,
    /// The `metav1.StatusDetails`, if any.
    pub details: Option<Value>,
    /// Warnings that are sent to the client in `Warning` headers.
    pub warnings: Vec<String>,
}

/// Builds the `details` of a `Status`, which identify the affected object. For most errors, `kind` is the resource
/// name, such as `pods`. For `Invalid` errors it is the kind, such as `Pod`.
fn details(group: &str, kind: &str, name: &str) -> Map<String, Value> {
    let mut details = Map::new();
    if !name.is_empty() {
        details.insert("name".to_owned(), name.into());
    }
    if !group.is_empty() {
        details.insert("group".to_owned(), group.into());
    }
    if !kind.is_empty() {
        details.insert("kind".to_owned(), kind.into());
    }
    details
}

impl Status {
    pub fn new(
        code: u16,
        reason: &str,
        message: impl Into<String>,
        details: Option<Value>,
    ) -> Status {
        Status {
            code,
            reason: reason.to_owned(),
            message: message.into(),
            details,
            warnings: Vec::new(),
        }
    }

    fn for_object(kind: &Kind, name: &str, code: u16, reason: &str, message: String) -> Status {
        Status::new(
            code,
            reason,
            message,
            Some(Value::Object(details(kind.group(), kind.plural(), name))),
        )
    }

    pub fn not_found(kind: &Kind, name: &str) -> Status {
        let message = format!("{} {name:?} not found", kind.group_resource());
        Status::for_object(kind, name, 404, "NotFound", message)
    }

    /// Returns the 404 for a path that matches no resource.
    pub fn path_not_found() -> Status {
        Status::new(
            404,
            "NotFound",
            "the server could not find the requested resource",
            Some(json!({})),
        )
    }

    /// Returns the 404 error for a Kubernetes API that Trireme does not serve. `reason` tells the user what to use
    /// instead.
    pub fn not_served(reason: &str) -> Status {
        let mut status = Status::path_not_found();
        status.message = format!("{}: {reason}", status.message);
        status
    }

    pub fn already_exists(kind: &Kind, name: &str) -> Status {
        let message = format!("{} {name:?} already exists", kind.group_resource());
        Status::for_object(kind, name, 409, "AlreadyExists", message)
    }

    pub fn conflict(kind: &Kind, name: &str, reason: &str) -> Status {
        let message = format!(
            "Operation cannot be fulfilled on {} {name:?}: {reason}",
            kind.group_resource()
        );
        Status::for_object(kind, name, 409, "Conflict", message)
    }

    /// Returns the conflict for a write that is based on an outdated resource version.
    pub fn modified(kind: &Kind, name: &str) -> Status {
        let reason = "the object has been modified; please apply your changes to the latest version and try again";
        Status::conflict(kind, name, reason)
    }

    /// Returns the error for a failed validation, listing the first [`MAX_CAUSES`] errors. `errors` must not be empty.
    pub fn invalid(kind: &Kind, name: &str, errors: Vec<FieldError>) -> Status {
        Status::invalid_kind(kind.group(), kind.kind(), name, errors)
    }

    /// Like [`Status::invalid`], for kinds that are not in the registry (`DeleteOptions`, `Scale`).
    pub fn invalid_kind(
        group: &str,
        kind: &str,
        name: &str,
        mut errors: Vec<FieldError>,
    ) -> Status {
        let omitted = errors.len().saturating_sub(MAX_CAUSES);
        errors.truncate(MAX_CAUSES);
        let mut messages: Vec<String> = Vec::new();
        for error in &errors {
            let message = error.to_string();
            if !messages.contains(&message) {
                messages.push(message);
            }
        }

        if omitted > 0 {
            messages.push(format!("and {omitted} more errors"));
        }
        let joined = match messages.as_slice() {
            [one] => one.clone(),
            many => format!("[{}]", many.join(", ")),
        };
        let qualified = if group.is_empty() {
            kind.to_owned()
        } else {
            format!("{kind}.{group}")
        };

        let mut details = details(group, kind, name);
        details.insert(
            "causes".to_owned(),
            errors.iter().map(FieldError::cause).collect(),
        );
        let message = format!("{qualified} {name:?} is invalid: {joined}");
        Status::new(422, "Invalid", message, Some(Value::Object(details)))
    }

    pub fn bad_request(message: impl Into<String>) -> Status {
        Status::new(400, "BadRequest", message, None)
    }

    pub fn forbidden(kind: &Kind, name: &str, reason: &str) -> Status {
        let subject = if name.is_empty() {
            kind.group_resource()
        } else {
            format!("{} {name:?}", kind.group_resource())
        };
        Status::for_object(
            kind,
            name,
            403,
            "Forbidden",
            format!("{subject} is forbidden: {reason}"),
        )
    }

    /// Returns the 403 for a non-resource path such as `/metrics`.
    pub fn forbidden_path(reason: &str) -> Status {
        Status::new(
            403,
            "Forbidden",
            format!("forbidden: {reason}"),
            Some(json!({})),
        )
    }

    pub fn unauthorized() -> Status {
        Status::new(401, "Unauthorized", "Unauthorized", None)
    }

    /// Returns the error for a compacted revision or an expired continue token.
    pub fn expired(message: impl Into<String>) -> Status {
        Status::new(410, "Expired", message, None)
    }

    pub fn gone(message: impl Into<String>) -> Status {
        Status::new(410, "Gone", message, None)
    }

    pub fn method_not_allowed(kind: &Kind, action: &str) -> Status {
        let message = format!(
            "{action} is not supported on resources of kind {:?}",
            kind.group_resource()
        );
        Status::for_object(kind, "", 405, "MethodNotAllowed", message)
    }

    /// Returns the 405 for a non-resource path.
    pub fn method_not_allowed_here() -> Status {
        let message = "the server does not allow this method on the requested resource";
        Status::new(405, "MethodNotAllowed", message, Some(json!({})))
    }

    pub fn unsupported_media_type(accepted: &[&str]) -> Status {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {}",
            accepted.join(", ")
        );
        Status::new(415, "UnsupportedMediaType", message, None)
    }

    pub fn not_acceptable(accepted: &[&str]) -> Status {
        let message = format!(
            "only the following media types are accepted: {}",
            accepted.join(", ")
        );
        Status::new(406, "NotAcceptable", message, None)
    }

    pub fn too_large(limit_bytes: usize) -> Status {
        let message = format!("Request entity is too large: limit is {limit_bytes}");
        Status::new(413, "RequestEntityTooLarge", message, None)
    }

    /// Returns the 413 for a request that exceeds a limit other than its size in bytes. `message` must state the limit.
    pub fn limit_exceeded(message: impl Into<String>) -> Status {
        Status::new(413, "RequestEntityTooLarge", message, None)
    }

    pub fn too_many_requests(message: impl Into<String>, retry_after_seconds: u32) -> Status {
        let details = json!({"retryAfterSeconds": retry_after_seconds});
        Status::new(429, "TooManyRequests", message, Some(details))
    }

    pub fn internal(cause: impl Into<String>) -> Status {
        let cause = cause.into();
        let message = format!("Internal error occurred: {cause}");
        Status::new(
            500,
            "InternalError",
            message,
            Some(json!({"causes": [{"message": cause}]})),
        )
    }

    pub fn timeout(message: impl Into<String>, retry_after_seconds: u32) -> Status {
        let mut details = Map::new();
        if retry_after_seconds > 0 {
            details.insert("retryAfterSeconds".to_owned(), retry_after_seconds.into());
        }
        Status::new(
            504,
            "Timeout",
            format!("Timeout: {}", message.into()),
            Some(Value::Object(details)),
        )
    }

    pub fn unavailable(message: impl Into<String>) -> Status {
        Status::new(503, "ServiceUnavailable", message, None)
    }

    /// Returns the `metav1.Status` object for the response body.
    pub fn to_value(&self) -> Value {
        let mut status = json!({
            "kind": "Status",
            "apiVersion": "v1",
            "metadata": {},
            "status": "Failure",
            "message": self.message,
            "reason": self.reason,
            "code": self.code,
        });
        if let Some(details) = &self.details {
            status["details"] = details.clone();
        }
        status
    }

    /// Parses a `metav1.Status` from an API response. Returns `None` if the value is not a failure status.
    pub fn from_value(value: &Value) -> Option<Status> {
        let text = |field: &str| value.get(field).and_then(Value::as_str).unwrap_or("");
        if text("kind") != "Status" || text("status") == "Success" {
            return None;
        }
        let code = value
            .get("code")
            .and_then(Value::as_u64)
            .and_then(|code| u16::try_from(code).ok())
            .unwrap_or(500);
        Some(Status::new(
            code,
            text("reason"),
            text("message"),
            value.get("details").cloned(),
        ))
    }

    pub fn retry_after_seconds(&self) -> Option<u64> {
        self.details.as_ref()?.get("retryAfterSeconds")?.as_u64()
    }
}

/// Returns the `metav1.Status` for a successful deletion.
pub fn success(kind: &Kind, name: &str, uid: &str) -> Value {
    let mut details = details(kind.group(), kind.plural(), name);
    if !uid.is_empty() {
        details.insert("uid".to_owned(), uid.into());
    }
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds;

    #[test]
    fn messages_match_kubernetes() {
        let pod = kinds::POD;
        let deployment = kinds::DEPLOYMENT;
        assert_eq!(Status::not_found(pod, "x").message, r#"pods "x" not found"#);
        assert_eq!(
            Status::already_exists(deployment, "x").message,
            r#"deployments.apps "x" already exists"#
        );
        assert_eq!(
            Status::modified(pod, "x").message,
            "Operation cannot be fulfilled on pods \"x\": the object has been modified; \
             please apply your changes to the latest version and try again"
        );

        let errors = vec![FieldError::required("spec.containers[0].image", "")];
        let invalid = Status::invalid(pod, "x", errors);
        assert_eq!(
            invalid.message,
            r#"Pod "x" is invalid: spec.containers[0].image: Required value"#
        );
        assert_eq!(
            invalid.details,
            Some(json!({"name": "x", "kind": "Pod", "causes": [{
                "reason": "FieldValueRequired", "message": "Required value", "field": "spec.containers[0].image"}]}))
        );

        let errors = vec![
            FieldError::not_supported("spec.type", "X", &["A", "B"]),
            FieldError::duplicate("spec.ports[1].name", "http"),
        ];
        assert_eq!(
            Status::invalid(deployment, "x", errors).message,
            "Deployment.apps \"x\" is invalid: [spec.type: Unsupported value: \"X\": supported values: \"A\", \"B\", \
             spec.ports[1].name: Duplicate value: \"http\"]"
        );
        assert_eq!(
            Status::forbidden(pod, "", "no").message,
            "pods is forbidden: no"
        );
    }

    #[test]
    fn status_round_trips_through_json() {
        let status = Status::too_many_requests("slow down", 3);
        assert_eq!(Status::from_value(&status.to_value()), Some(status.clone()));
        assert_eq!(status.retry_after_seconds(), Some(3));
        assert_eq!(Status::from_value(&success(kinds::POD, "x", "")), None);
    }
}
