//! Event in `events.k8s.io/v1`. This kind is a view of the stored core/v1 Events, with different names for some fields.

use serde_json::Value;
use trireme_model::json::text;
use trireme_model::meta::map_mut;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::FieldFormat;

use crate::kinds::core::event as core;
use crate::kinds::rules::{Grants, Rules};
use crate::printing::Column;

/// The core/v1 name and the `events.k8s.io` name of each renamed field.
const RENAMED: [(&str, &str); 7] = [
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];

/// The fields of an Event that an update through `events.k8s.io/v1` cannot change, by their core/v1 names. Only
/// `series` can be updated.
const IMMUTABLE: [&str; 13] = [
    "involvedObject",
    "reason",
    "message",
    "source",
    "firstTimestamp",
    "lastTimestamp",
    "count",
    "type",
    "eventTime",
    "action",
    "related",
    "reportingComponent",
    "reportingInstance",
];

pub(in crate::kinds) struct Event;

impl Rules for Event {
    fn allows_create_on_update(&self) -> bool {
        true
    }

    fn to_stored(&self, object: &mut Value) {
        rename(
            object,
            RENAMED.into_iter().map(|(core, events)| (events, core)),
        );
    }

    fn to_served(&self, object: &mut Value) {
        rename(object, RENAMED.into_iter());
    }

    /// Applies the additional validation of the `events.k8s.io` API, which is stricter than core/v1. For example, a new
    /// Event must not set the deprecated core/v1 fields.
    fn validate_in_version(&self, new: &Value, old: Option<&Value>, errors: &mut Errors) {
        if old.is_none_or(|old| old["series"] != new["series"]) {
            check_series(new, errors);
        }
        if let Some(old) = old {
            let changed = IMMUTABLE
                .into_iter()
                .filter(|field| non_empty(&new[*field]) != non_empty(&old[*field]));
            errors.extend(changed.map(|field| {
                let path = if field == "reportingComponent" {
                    "reportingController"
                } else {
                    field
                };
                FieldError::invalid(path, new[field].clone(), "field is immutable")
            }));
            return;
        }

        FieldFormat::SUBDOMAIN.check(&new["metadata"]["name"], "metadata.name", errors);
        if new["eventTime"].is_null() {
            errors.push(FieldError::required("eventTime", ""));
        }
        let specified = text(new, "type");
        if !["Normal", "Warning"].contains(&specified) {
            let detail = format!("has invalid value: {specified}");
            errors.push(FieldError::invalid("type", "", detail));
        }

        let old_fields = ["firstTimestamp", "lastTimestamp", "count", "source"];
        let specified = old_fields
            .into_iter()
            .filter(|field| non_empty(&new[*field]).is_some());
        errors.extend(specified.map(|field| FieldError::invalid(field, "", "needs to be unset")));
    }

    fn columns(&self) -> Vec<Column<'_>> {
        core::columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        core::cells(object, now)
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["events"],
            ..Grants::default()
        }
    }
}

/// Returns `None` if the value is null, zero, an empty string or an empty object. Such values count as unset, because
/// Go clients serialize unset fields that way.
fn non_empty(value: &Value) -> Option<&Value> {
    let empty = match value {
        Value::Object(map) => map.is_empty(),
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        other => other.is_null(),
    };
    (!empty).then_some(value)
}

fn check_series(event: &Value, errors: &mut Errors) {
    let series = &event["series"];
    if series.is_null() {
        return;
    }
    if series["count"].as_i64().unwrap_or(0) < 2 {
        let detail = "should be at least 2";
        errors.push(FieldError::invalid("series.count", "", detail));
    }
    if series["lastObservedTime"].is_null() {
        errors.push(FieldError::required("series.lastObservedTime", ""));
    }
}

fn rename(object: &mut Value, pairs: impl Iterator<Item = (&'static str, &'static str)>) {
    let map = map_mut(object);
    for (from, to) in pairs {
        if let Some(value) = map.remove(from) {
            map.insert(to.to_owned(), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use trireme_model::kinds::EVENTS_EVENT;

    use super::*;
    use crate::kinds::KindRules;

    #[test]
    fn conversion_round_trips() {
        let core = json!({"apiVersion": "v1", "kind": "Event", "message": "m", "count": 2,
            "involvedObject": {"kind": "Pod"}, "source": {"component": "c"}, "reason": "r",
            "reportingComponent": "c", "lastTimestamp": "2026-01-01T00:00:00Z"});
        let mut view = core.clone();
        EVENTS_EVENT.to_served(&mut view);
        assert_eq!(view["apiVersion"], "events.k8s.io/v1");
        assert_eq!(view["note"], "m");
        assert_eq!(view["regarding"]["kind"], "Pod");
        assert!(view.get("message").is_none());
        EVENTS_EVENT.to_stored(&mut view);
        assert_eq!(view, core);
    }

    #[test]
    fn events_group_validates_strictly() {
        let invalid_fields = |new: &Value, old: Option<&Value>| {
            let mut errors = Errors::new();
            EVENTS_EVENT
                .rules()
                .validate_in_version(new, old, &mut errors);
            let fields = errors.into_iter().map(|error| error.field);
            fields.collect::<Vec<_>>()
        };
        let old = json!({"type": "Odd", "count": 2, "source": {}});
        assert_eq!(invalid_fields(&old, None), ["eventTime", "type", "count"]);
        let event =
            json!({"type": "Normal", "eventTime": "2026-01-02T03:04:05.000000Z", "reason": "r"});
        assert_eq!(invalid_fields(&event, None), [""; 0]);
        let mut next = event.clone();
        next["source"] = json!({});
        next["series"] = json!({"count": 2, "lastObservedTime": "2026-01-02T03:04:06.000000Z"});
        assert_eq!(invalid_fields(&next, Some(&event)), [""; 0]);
        next["series"]["count"] = 1.into();
        next["reason"] = "s".into();
        assert_eq!(
            invalid_fields(&next, Some(&event)),
            ["series.count", "reason"]
        );
    }
}
