//! The standard `google.rpc.Status` details of a Kubernetes `Status`.

use std::time::Duration;

use tonic_types::ErrorDetails;
use trireme_model::Value;
use trireme_model::status::Status;

/// gRPC libraries reject more than 8 KiB of metadata, and an error with details holds its text three times.
pub const MAX_STATUS_BYTES: usize = 2200;
const MAX_MESSAGE_BYTES: usize = 800;

pub fn details(status: &Status) -> ErrorDetails {
    let details = status.details.as_ref().unwrap_or(&Value::Null);
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let position = ["operation", "precondition"]
        .into_iter()
        .filter_map(|field| Some((field.to_owned(), details.get(field)?.to_string())));
    let metadata: std::collections::HashMap<_, _> = position
        .chain([("code".into(), status.code.to_string())])
        .collect();
    let mut all = ErrorDetails::with_error_info(&status.reason, "k8s.io", metadata);
    if details["name"].is_string() {
        all.set_resource_info(text(&details["kind"]), text(&details["name"]), "", "");
    }
    for cause in details["causes"].as_array().into_iter().flatten() {
        all.add_bad_request_violation(text(&cause["field"]), text(&cause["message"]));
    }
    if let Some(seconds) = details["retryAfterSeconds"]
        .as_u64()
        .filter(|seconds| *seconds > 0)
    {
        all.set_retry_info(Some(Duration::from_secs(seconds)));
    }
    all
}

/// Shortens the message and the list of causes, so that the details fit.
pub fn shorten(mut status: Status) -> Status {
    if status.message.len() > MAX_MESSAGE_BYTES {
        status.message.replace_range(
            status.message.floor_char_boundary(MAX_MESSAGE_BYTES)..,
            "...",
        );
    }
    if let Some(Value::Array(causes)) = status
        .details
        .as_mut()
        .and_then(|details| details.get_mut("causes"))
    {
        let mut bytes = 0;
        causes.retain(|cause| {
            bytes += cause.to_string().len();
            bytes <= MAX_MESSAGE_BYTES
        });
    }
    status
}
