//! Defaulting: fills in the fields that a manifest omits, as Kubernetes does, so that the stored object shows every
//! effective value.
//!
//! Each kind's defaults are in its file under `kinds/`. Defaults depend only on the object itself. Values that need
//! other objects or allocation, such as cluster IPs and node ports, are set later.

pub mod zeros;

use serde_json::Value;
use trireme_model::kinds::Kind;

use crate::defaulting::{child, default};
use crate::kinds::KindRules;

/// Applies the defaults of a kind. Idempotent.
pub fn apply(kind: &Kind, object: &mut Value) {
    kind.rules().default(object);
}

/// Applies the defaults of a TokenRequest: it expires after one hour.
pub fn token_request(object: &mut Value) {
    default(child(object, "spec"), "expirationSeconds", 3600);
}
