//! JSON merge patch (RFC 7396). `trireme-rules` implements the other patch types.

use serde_json::Value;

use crate::status::Status;

/// Applies a merge patch.
pub fn merge(object: &Value, patch: &Value) -> Result<Value, Status> {
    if !patch.is_object() {
        return Err(Status::bad_request(
            "error decoding patch: a merge patch must be a JSON object",
        ));
    }
    let mut patched = object.clone();
    json_patch::merge(&mut patched, patch);
    Ok(patched)
}
