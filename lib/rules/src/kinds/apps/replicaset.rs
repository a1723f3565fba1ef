//! ReplicaSet: maintains a desired number of pods from one template.

use serde_json::{Value, json};
use trireme_model::meta;
use trireme_model::status::Errors;
use trireme_model::validate::not_negative;

use crate::checks::{check_immutable, workload};
use crate::defaulting::{child, default, template};
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{containers, number, replicas, selector};

pub(in crate::kinds) struct ReplicaSet;

impl Rules for ReplicaSet {
    fn default(&self, object: &mut Value) {
        let spec = child(object, "spec");
        default(spec, "replicas", 1);
        template(spec);
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        Some(json!({"replicas": 0}))
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = &object["spec"];
        not_negative(spec, "spec", &["replicas", "minReadySeconds"], errors);
        workload::selector(spec, "replicaset", errors);
        workload::template(spec, errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(
            new,
            old,
            &["spec", "selector"],
            "field is immutable",
            errors,
        );
    }

    fn validate_status(&self, new: &Value, _old: &Value, errors: &mut Errors) {
        workload::status(&new["status"], errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        columns()
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let label_selector = selector(&object["spec"]["selector"]);
        cells(object, label_selector, now)
    }

    fn empty_object(&self) -> Value {
        workload::empty_object()
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["replicasets", "replicasets/scale", "replicasets/status"],
            edit: &["replicasets", "replicasets/scale"],
            ..Grants::default()
        }
    }
}

/// Returns the table columns shared by ReplicaSet and ReplicationController.
pub(in crate::kinds) fn columns() -> Vec<Column<'static>> {
    vec![
        Column::NAME,
        Column::integer("Desired", "The desired number of pods."),
        Column::integer("Current", "The current number of pods."),
        Column::integer("Ready", "The number of ready pods."),
        Column::AGE,
        Column::CONTAINERS,
        Column::IMAGES,
        Column::SELECTOR,
    ]
}

pub(in crate::kinds) fn cells(
    object: &Value,
    selector: String,
    now: jiff::Timestamp,
) -> Vec<Value> {
    let spec = &object["spec"];
    let status = &object["status"];
    let [containers, images] = containers(spec);
    vec![
        meta::name(object).into(),
        replicas(spec).into(),
        number(status, "replicas").into(),
        number(status, "readyReplicas").into(),
        age(object, now),
        containers,
        images,
        selector.into(),
    ]
}
