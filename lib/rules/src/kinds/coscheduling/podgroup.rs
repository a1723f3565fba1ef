//! PodGroup of the scheduler-plugins coscheduling plugin. Pods join a group through a label.

use serde_json::Value;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};

use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::{number, string};

pub(in crate::kinds) struct PodGroup;

impl Rules for PodGroup {
    fn tracks_generation(&self) -> bool {
        true
    }

    fn status_can_update_metadata(&self) -> bool {
        false
    }

    fn initial_status(&self, _object: &Value) -> Option<Value> {
        None
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        if let Some(min_member) = object["spec"]["minMember"]
            .as_i64()
            .filter(|number| *number < 1)
        {
            let detail = "spec.minMember in body should be greater than or equal to 1";
            errors.push(FieldError::invalid("spec.minMember", min_member, detail));
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Phase", "The phase of the group."),
            Column::integer(
                "MinMember",
                "The minimum number of pods that must be scheduled together.",
            ),
            Column::integer("Running", "The number of running pods."),
            Column::integer("Succeeded", "The number of succeeded pods."),
            Column::integer("Failed", "The number of failed pods."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let status = &object["status"];
        vec![
            meta::name(object).into(),
            string(status, "phase").into(),
            number(spec, "minMember").into(),
            number(status, "running").into(),
            number(status, "succeeded").into(),
            number(status, "failed").into(),
            age(object, now),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["podgroups", "podgroups/status"],
            edit: &["podgroups"],
            ..Grants::default()
        }
    }
}
