//! Converts objects and status fields to the representation that the API server stores.

use jiff::Timestamp;
use serde_json::Value;
use trireme_model::typed::Written;

/// Serializes a typed object to the JSON value that the API server accepts.
pub(crate) fn object_value<T: Written>(object: &T) -> Value {
    // Kubernetes types are maps with string keys, so serialization cannot fail. If it ever did, the result would be
    // JSON `null`, which the API server rejects, so no partial object could be stored.
    object.write().unwrap_or_default()
}

/// Returns `None` for 0, because Kubernetes omits zero counts from statuses.
pub(crate) fn nonzero(count: i32) -> Option<i32> {
    (count != 0).then_some(count)
}

/// Truncates a timestamp to whole seconds, the precision of status fields. Without truncation, the value read back
/// would differ from the value written, and every reconciliation would find the status out of date.
pub(crate) fn truncate_to_seconds(at: Timestamp) -> Timestamp {
    Timestamp::from_second(at.as_second()).unwrap_or(at)
}
