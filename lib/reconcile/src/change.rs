//! [`Change`]: a watch event for one object.

use serde_json::Value;

use crate::key::ObjectKey;

/// A change to one object, as delivered by a watch.
#[derive(Clone, Debug)]
pub enum Change {
    /// The object was added or modified. Contains the whole object.
    Upsert(Value),
    Delete(ObjectKey),
}
