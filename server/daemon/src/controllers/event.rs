//! Records the Kubernetes Events that controllers and the scheduler emit.

use futures_util::future::BoxFuture;
use jiff::Timestamp;
use trireme_api::{LocalClient, LocalVerb, LocalWrite};
use trireme_client::{Error, Event, EventRecorder, EventSink};
use trireme_controllers::{EventKind, EventRecord};
use trireme_model::{Value, kinds, meta};

/// Creates Events in the server's process, like the controllers' other writes.
pub struct LocalSink(pub LocalClient);

impl EventSink for LocalSink {
    fn create_event(&self, event: Value) -> BoxFuture<'_, Result<(), Error>> {
        let write = LocalWrite {
            kind: kinds::EVENT.clone(),
            namespace: meta::namespace(&event).to_owned(),
            name: String::new(),
            subresource: "",
            field_manager: "trireme",
            verb: LocalVerb::Create(event),
        };
        Box::pin(async move {
            self.0.write(write).await.map_err(Error::Status)?;
            Ok(())
        })
    }
}

/// Queues a Kubernetes Event from a controller. `at` is the time at which the controller's write started, rather than
/// when it finished. Events that result from the write, such as a node starting a bound pod, therefore sort after this
/// Event.
pub fn record(
    recorder: &EventRecorder,
    component: &'static str,
    record: EventRecord,
    at: Timestamp,
) {
    let event = Event {
        regarding: record.regarding.reference(),
        warning: record.kind == EventKind::Warning,
        reason: record.reason.to_owned(),
        message: record.message,
        component,
    };
    recorder.record_at(event, at);
}
