//! The cached form of Events. A busy cluster has more of them than it has pods.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use trireme_model::typed::Typed;
use trireme_reconcile::ObjectKey;

use super::store::ListKeys;

/// An Event reduced to what its deletion needs: its identity, and the time of its last occurrence.
#[derive(Clone, Debug, PartialEq)]
pub struct EventSummary {
    /// Only the namespace, name, UID and resource version, unless the Event has owners or finalizers or is terminating.
    pub metadata: ObjectMeta,
    pub last_seen: Option<Timestamp>,
}

fn needs_whole_metadata(metadata: &ObjectMeta) -> bool {
    metadata.owner_references.is_some()
        || metadata.finalizers.is_some()
        || metadata.deletion_timestamp.is_some()
}

impl Typed for EventSummary {
    fn read(value: Value) -> serde_json::Result<Self> {
        Event::read(value).map(Self::from)
    }
}

impl From<Event> for EventSummary {
    fn from(event: Event) -> Self {
        let series = event.series.as_ref();
        let last_seen = [
            event.last_timestamp.as_ref().map(|at| at.0),
            series.and_then(|series| series.last_observed_time.as_ref().map(|at| at.0)),
            event.event_time.as_ref().map(|at| at.0),
            event.metadata.creation_timestamp.as_ref().map(|at| at.0),
        ]
        .into_iter()
        .flatten()
        .max();

        let mut metadata = event.metadata;
        if !needs_whole_metadata(&metadata) {
            metadata = ObjectMeta {
                namespace: metadata.namespace,
                name: metadata.name,
                uid: metadata.uid,
                resource_version: metadata.resource_version,
                ..ObjectMeta::default()
            };
        }
        Self {
            metadata,
            last_seen,
        }
    }
}

/// All Events. Most are stored without their mostly empty `ObjectMeta`, which is rebuilt when they are read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Events(BTreeMap<ObjectKey, StoredEvent>);

#[derive(Clone, Debug)]
enum StoredEvent {
    Whole(Arc<EventSummary>),
    Reduced {
        uid: Option<Box<str>>,
        resource_version: Option<Box<str>>,
        last_seen: Option<Timestamp>,
    },
}

impl Events {
    pub fn insert(&mut self, key: ObjectKey, event: Arc<EventSummary>) {
        let stored = match needs_whole_metadata(&event.metadata) {
            true => StoredEvent::Whole(event),
            false => StoredEvent::Reduced {
                uid: event.metadata.uid.as_deref().map(Box::from),
                resource_version: event.metadata.resource_version.as_deref().map(Box::from),
                last_seen: event.last_seen,
            },
        };
        self.0.insert(key, stored);
    }

    pub fn remove(&mut self, key: &ObjectKey) {
        self.0.remove(key);
    }

    pub fn get(&self, key: &ObjectKey) -> Option<Arc<EventSummary>> {
        Some(match self.0.get(key)? {
            StoredEvent::Whole(event) => event.clone(),
            StoredEvent::Reduced {
                uid,
                resource_version,
                last_seen,
            } => Arc::new(EventSummary {
                metadata: ObjectMeta {
                    namespace: Some(key.namespace.clone()),
                    name: Some(key.name.clone()),
                    uid: uid.as_deref().map(String::from),
                    resource_version: resource_version.as_deref().map(String::from),
                    ..ObjectMeta::default()
                },
                last_seen: *last_seen,
            }),
        })
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }
}

impl ListKeys for Events {
    fn list_keys(&self, namespace: Option<&str>) -> Vec<ObjectKey> {
        self.0.list_keys(namespace)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::{kinds, meta};

    use super::*;
    use crate::Object;

    #[test]
    fn an_event_keeps_what_its_deletion_needs() {
        let time = "2030-01-01T00:00:00Z";
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": "2"});
        for (field, value) in [
            ("resourceVersion", json!("7")),
            ("ownerReferences", json!([owner])),
            ("finalizers", json!(["example.com/archive"])),
            ("deletionTimestamp", json!(time)),
        ] {
            let metadata =
                json!({"namespace": "default", "name": "web.1", "uid": "1", field: value});
            let json = json!({"metadata": metadata, "involvedObject": {"kind": "Pod"}, "lastTimestamp": time}).to_string();
            let unused = Object::unused_fields(kinds::EVENT, json.as_bytes());
            let event = meta::read_without(json.as_bytes(), unused).unwrap();

            let key = ObjectKey::new("default", "web.1");
            let mut events = Events::default();
            events.insert(key.clone(), Arc::new(EventSummary::read(event).unwrap()));

            let expected = EventSummary {
                metadata: ObjectMeta::read(metadata).unwrap(),
                last_seen: time.parse().ok(),
            };
            assert_eq!(events.get(&key).as_deref(), Some(&expected), "{field}");
        }
    }
}
