//! Events: what decisions tell the user.

use jiff::Timestamp;
use trireme_client::{Event, EventRecorder};
use trireme_controllers::{EventKind, EventRecord};

/// Leaves a decision's event to be written. `at` is when carrying it out began: what follows from it, such as a
/// node's starting the pod that was bound, has later events then.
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
