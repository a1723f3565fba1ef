//! Audit logging of gRPC responses.

use serde_json::{Value, json};
use trireme_model::status::Status;
use trireme_proto::v1;

use super::Entry;

/// A gRPC response that can be recorded in the audit log.
pub(crate) trait AuditResponse {
    /// Returns the gRPC response as the JSON that the REST API would return, for the audit log. Returns `None` for a
    /// streaming response.
    fn to_audit_json(&self) -> Option<Value>;
}

impl AuditResponse for v1::Object {
    fn to_audit_json(&self) -> Option<Value> {
        serde_json::from_slice(&self.json).ok()
    }
}

impl AuditResponse for v1::ListReply {
    fn to_audit_json(&self) -> Option<Value> {
        let items: Vec<Value> = self
            .items
            .iter()
            .filter_map(AuditResponse::to_audit_json)
            .collect();
        Some(json!({ "metadata": { "resourceVersion": self.resource_version }, "items": items }))
    }
}

impl AuditResponse for v1::DeleteReply {
    fn to_audit_json(&self) -> Option<Value> {
        self.object.as_ref()?.to_audit_json()
    }
}

impl Entry {
    /// Completes the audit event of a call. `to_json` is called only if the policy records response bodies.
    pub fn finish_call<T>(
        self,
        result: &Result<T, Status>,
        to_json: impl FnOnce(&T) -> Option<Value>,
    ) {
        match result {
            Ok(response) if self.records_response() => self.complete(200, to_json(response)),
            Ok(_) => self.complete(200, None),
            Err(status) => self.complete(status.code, Some(status.to_value())),
        }
    }
}
