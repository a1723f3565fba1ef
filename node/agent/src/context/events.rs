//! Event recorder for pods, PVCs, Services and the node, in the kubelet's format.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use trireme_client::{Client, Event, EventWriter};
use trireme_node_lifecycle::{EventRecord, EventType, field_path};

/// Queues events for the task that writes them to the API server.
#[derive(Clone)]
pub(crate) struct EventRecorder {
    recorder: trireme_client::EventRecorder,
    /// Selects the events about pods that are written.
    pub pod_filter: fn(&EventRecord) -> bool,
}

pub(crate) fn channel(client: Client, node: &str) -> (EventRecorder, EventWriter) {
    let (recorder, writer) = trireme_client::events(client, node);
    (
        EventRecorder {
            recorder,
            pod_filter: |_| true,
        },
        writer,
    )
}

impl EventRecorder {
    pub fn pod(&self, pod: &Pod, record: EventRecord) {
        if !(self.pod_filter)(&record) {
            return;
        }

        let mut regarding = json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "namespace": pod.metadata.namespace,
            "name": pod.metadata.name,
            "uid": pod.metadata.uid,
            "resourceVersion": pod.metadata.resource_version,
        });
        if let Some(container) = &record.container {
            regarding["fieldPath"] = field_path(pod, container).into();
        }
        self.record(regarding, record.event_type, record.reason, record.message);
    }

    pub fn claim(&self, claim: &Value, record: EventRecord) {
        let metadata = &claim["metadata"];
        let regarding = json!({
            "kind": "PersistentVolumeClaim",
            "apiVersion": "v1",
            "namespace": metadata["namespace"],
            "name": metadata["name"],
            "uid": metadata["uid"],
            "resourceVersion": metadata["resourceVersion"],
        });
        self.record(regarding, record.event_type, record.reason, record.message);
    }

    pub fn node(&self, name: &str, event_type: EventType, reason: &str, message: String) {
        // Like the kubelet, use the node name as the UID in node events.
        let regarding = json!({"kind": "Node", "name": name, "uid": name});
        self.record(regarding, event_type, reason.to_owned(), message);
    }

    pub fn service(
        &self,
        (namespace, name): &(String, String),
        uid: &str,
        event_type: EventType,
        reason: &str,
        message: String,
    ) {
        let regarding = json!({
            "kind": "Service",
            "apiVersion": "v1",
            "namespace": namespace,
            "name": name,
            "uid": uid,
        });
        self.record(regarding, event_type, reason.to_owned(), message);
    }

    fn record(&self, regarding: Value, event_type: EventType, reason: String, message: String) {
        self.recorder.record(Event {
            regarding,
            warning: matches!(event_type, EventType::Warning),
            reason,
            message,
            component: "kubelet",
        });
    }
}
