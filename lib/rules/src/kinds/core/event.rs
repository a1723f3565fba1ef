//! Event: a report of something that happened to an object. Events are stored in the core/v1 format; `events.k8s.io/v1`
//! is another view of the same objects.

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::name;

use crate::kinds::rules::{Grants, Rules};
use crate::printing::cells::{number, or, string};
use crate::printing::{Column, since};

const MAX_SHORT_FIELD_BYTES: usize = 128;
const MAX_MESSAGE_BYTES: usize = 1024;

pub(in crate::kinds) struct Event;

impl Rules for Event {
    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn validate_name(&self, name: &str) -> Vec<String> {
        name::path_segment(name)
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        check_namespace(object, errors);
        if !object["eventTime"].is_null() {
            check_new_style_fields(object, errors);
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        cells(object, now)
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["events"],
            edit: &["events"],
            ..Grants::default()
        }
    }
}

/// Validates that an event is in the namespace of its involved object. Events about cluster-scoped objects must be in
/// `default` or `kube-system`.
fn check_namespace(object: &Value, errors: &mut Errors) {
    let namespace = text(&object["involvedObject"], "namespace");
    let event_namespace = meta::namespace(object);
    let is_allowed = match namespace {
        "" => event_namespace == "default" || event_namespace == "kube-system",
        // An Event must be in the namespace of the object that it is about. The exception is an Event with `eventTime`
        // (the `events.k8s.io` style), which may be in any namespace.
        namespace => namespace == event_namespace || !object["eventTime"].is_null(),
    };
    if !is_allowed {
        errors.push(FieldError::invalid(
            "involvedObject.namespace",
            namespace,
            "does not match event.namespace",
        ));
    }
}

/// Validates the fields that an event with `eventTime` requires: reporting controller, instance, action and reason.
fn check_new_style_fields(object: &Value, errors: &mut Errors) {
    let controller = text(object, "reportingComponent");
    if controller.is_empty() {
        errors.push(FieldError::required("reportingController", ""));
    }
    for problem in name::qualified(controller) {
        errors.push(FieldError::invalid(
            "reportingController",
            controller,
            problem,
        ));
    }
    for (field, required, max) in [
        ("reportingInstance", true, MAX_SHORT_FIELD_BYTES),
        ("action", true, MAX_SHORT_FIELD_BYTES),
        ("reason", true, MAX_SHORT_FIELD_BYTES),
        ("message", false, MAX_MESSAGE_BYTES),
    ] {
        let value = text(object, field);
        if required && value.is_empty() {
            errors.push(FieldError::required(field, ""));
        }
        if value.len() > max {
            let detail = format!("can have at most {max} characters");
            errors.push(FieldError::invalid(field, "", detail));
        }
    }
}

pub(in crate::kinds) fn columns() -> Vec<Column<'static>> {
    vec![
        Column::text("Last Seen", "The time since the event last occurred."),
        Column::text("Type", "The event type: Normal or Warning."),
        Column::text("Reason", "A short, machine-readable reason."),
        Column::text("Object", "The object that the event is about."),
        Column::wide(
            "Subobject",
            "The part of the object that the event is about.",
        ),
        Column::wide("Source", "The component that reported the event."),
        Column::text("Message", "A human-readable description."),
        Column::wide("First Seen", "The time since the event first occurred."),
        Column::wide("Count", "The number of occurrences."),
        Column {
            priority: 1,
            ..Column::NAME
        },
    ]
}

/// Returns a field that has different names in the two Event APIs. Tries the core/v1 name `core` first, and then the
/// `events.k8s.io` name `events`.
fn field_in_either_group<'a>(object: &'a Value, core: &str, events: &str) -> &'a Value {
    match &object[core] {
        Value::Null => &object[events],
        value => value,
    }
}

pub(in crate::kinds) fn cells(object: &Value, now: jiff::Timestamp) -> Vec<Value> {
    let name = meta::name(object);
    let text = |core: &str, events: &str| {
        field_in_either_group(object, core, events)
            .as_str()
            .unwrap_or_default()
    };
    let first = or(
        text("firstTimestamp", "deprecatedFirstTimestamp"),
        text("eventTime", "eventTime"),
    );
    let last = or(text("lastTimestamp", "deprecatedLastTimestamp"), first);
    let series = &object["series"];
    let (last, count) = if series.is_object() {
        (string(series, "lastObservedTime"), number(series, "count"))
    } else {
        let count = field_in_either_group(object, "count", "deprecatedCount").as_i64();
        (last, count.filter(|count| *count > 0).unwrap_or(1))
    };

    let involved = field_in_either_group(object, "involvedObject", "regarding");
    let kind = string(involved, "kind").to_lowercase();
    let target = match string(involved, "name") {
        "" => kind,
        name => format!("{kind}/{name}"),
    };
    let source = field_in_either_group(object, "source", "deprecatedSource");
    let component = or(
        string(source, "component"),
        text("reportingComponent", "reportingController"),
    );
    let source = match or(string(source, "host"), string(object, "reportingInstance")) {
        "" => component.to_string(),
        instance => format!("{component}, {instance}"),
    };
    vec![
        since(last, now).into(),
        string(object, "type").into(),
        string(object, "reason").into(),
        target.into(),
        string(involved, "fieldPath").into(),
        source.into(),
        text("message", "note").trim().into(),
        since(first, now).into(),
        count.into(),
        name.into(),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn event_time_requires_reporting_fields() {
        let invalid_fields = |event: &Value| {
            let mut errors = Errors::new();
            Event.validate(event, &mut errors);
            let fields = errors.into_iter().map(|error| error.field);
            fields.collect::<Vec<_>>()
        };
        let mut event =
            json!({"metadata": {"namespace": "a"}, "involvedObject": {"namespace": "a"}});
        assert_eq!(invalid_fields(&event), [""; 0]);
        event["eventTime"] = "2026-01-02T03:04:05.000000Z".into();
        let missing = ["reportingController", "reportingController"];
        assert_eq!(invalid_fields(&event)[..2], missing);
        event["reportingComponent"] = "example.com/robot".into();
        event["reportingInstance"] = "robot-1".into();
        event["action"] = "Moving".into();
        event["reason"] = "Asked".into();
        assert_eq!(invalid_fields(&event), [""; 0]);
        event["message"] = "x".repeat(1025).into();
        event["involvedObject"]["namespace"] = "b".into();
        assert_eq!(invalid_fields(&event), ["message"]);
        event["eventTime"] = Value::Null;
        assert_eq!(invalid_fields(&event), ["involvedObject.namespace"]);
    }
}
