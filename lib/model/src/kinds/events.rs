//! The kinds of the API group `events.k8s.io`.

use super::RuleSet;
use super::row::{Row, grouped};

pub static EVENTS_EVENT: Row = Row {
    short_names: &["ev"],
    stored: Some(&super::core::EVENT),
    ..grouped(
        "events.k8s.io",
        "io.k8s.api.events.v1",
        "Event",
        "events",
        "event",
        "/registry/events",
        RuleSet::EventsEvent,
    )
};
