//! Answers over gRPC in the audit log.

use serde_json::{Value, json};
use trireme_model::status::Status;
use trireme_proto::v1;

use super::Entry;

/// What there is to see of an answer.
pub(crate) trait Shown {
    /// As REST answers it; `None` for a stream.
    fn shown(&self) -> Option<Value>;
}

impl Shown for v1::Object {
    fn shown(&self) -> Option<Value> {
        serde_json::from_slice(&self.json).ok()
    }
}

impl Shown for v1::ListReply {
    fn shown(&self) -> Option<Value> {
        let items: Vec<Value> = self.items.iter().filter_map(Shown::shown).collect();
        Some(json!({ "metadata": { "resourceVersion": self.resource_version }, "items": items }))
    }
}

impl Shown for v1::DeleteReply {
    fn shown(&self) -> Option<Value> {
        self.object.as_ref()?.shown()
    }
}

impl Entry {
    /// The end of a call; `shown` is asked for what was answered, where that is noted.
    pub fn end<T>(self, result: &Result<T, Status>, shown: impl FnOnce(&T) -> Option<Value>) {
        match result {
            Ok(answer) if self.shows_answers() => self.complete(200, shown(answer)),
            Ok(_) => self.complete(200, None),
            Err(status) => self.complete(status.code, Some(status.to_value())),
        }
    }
}
