//! Records the Kubernetes Events that controllers and the scheduler emit.

use jiff::Timestamp;
use trireme_client::{Event, EventRecorder};
use trireme_controllers::{EventKind, EventRecord};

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
