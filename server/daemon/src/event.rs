//! Records the Kubernetes Events that controllers and the scheduler emit.

use jiff::Timestamp;
use trireme_client::{Event, EventRecorder};
use trireme_controllers::{EventKind, EventRecord};

/// Queues a controller's event. `at` is the time at which the action started rather than finished. Events that result
/// from the action, such as the node starting a bound pod, therefore have later timestamps than this event.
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
