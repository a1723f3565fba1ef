//! The common structure of Istio and Gateway API objects.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// An object with Kubernetes metadata, a kind-specific spec and a status.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Object<S: Default, T: Default = Status> {
    pub api_version: String,
    pub kind: String,
    pub metadata: ObjectMeta,
    pub spec: S,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<T>,
}

impl<S: Default, T: Default> Object<S, T> {
    /// Returns a sort key that orders the oldest object first. If two objects conflict, the older one wins.
    pub fn creation_order(&self) -> (Option<jiff::Timestamp>, &str, &str) {
        let created = self.metadata.creation_timestamp.as_ref();
        (created.map(|time| time.0), self.namespace(), self.name())
    }

    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or("")
    }

    pub fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or("")
    }
}

message! {
    /// Istio's `IstioStatus` message.
    pub struct Status {
        pub conditions: Vec<Condition>,
        pub validation_messages: Vec<Value>,
        /// Protobuf JSON encodes 64-bit integers as strings, whereas Kubernetes encodes them as numbers. This field
        /// preserves either form.
        pub observed_generation: Value,
    }

    /// Istio's `IstioCondition` message.
    pub struct Condition {
        pub r#type: String,
        /// `True`, `False` or `Unknown`.
        pub status: String,
        pub last_probe_time: Option<String>,
        pub last_transition_time: Option<String>,
        pub reason: String,
        pub message: String,
        pub observed_generation: Value,
    }
}
