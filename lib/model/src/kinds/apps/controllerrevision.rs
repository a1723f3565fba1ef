//! ControllerRevision: an immutable snapshot of a DaemonSet's or StatefulSet's template.

use serde_json::Value;

use crate::kinds::row::{Row, grouped};
use crate::kinds::rules::{Errors, Grants, Rules, age};
use crate::meta;
use crate::status::FieldError;
use crate::table::Column;
use crate::table::cells::number;
use crate::validate::{check_immutable, items, not_negative, text};

pub static ROW: Row = grouped(
    "apps",
    "io.k8s.api.apps.v1",
    "ControllerRevision",
    "controllerrevisions",
    "controllerrevision",
    "/registry/apps/controllerrevisions",
    &ControllerRevision,
);

struct ControllerRevision;

impl Rules for ControllerRevision {
    fn validate(&self, object: &Value, errors: &mut Errors) {
        not_negative(object, "", &["revision"], errors);
    }

    fn validate_create(&self, object: &Value, errors: &mut Errors) {
        if object["data"].is_null() {
            errors.push(FieldError::required("data", "data is mandatory"));
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(new, old, &["data"], "field is immutable", errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Controller", "The controller that owns this revision."),
            Column::integer(
                "Revision",
                "The revision number. The highest is the newest.",
            ),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let owners = items(&object["metadata"]["ownerReferences"]);
        let owner = owners.iter().find(|owner| owner["controller"] == true);
        let controller = owner.map(|owner| {
            let group = text(owner, "apiVersion")
                .split_once('/')
                .map(|(group, _)| group);
            let dot = if group.is_some() { "." } else { "" };
            let kind = text(owner, "kind").to_lowercase();
            let name = text(owner, "name");
            format!("{kind}{dot}{}/{name}", group.unwrap_or_default())
        });
        vec![
            meta::name(object).into(),
            controller.unwrap_or_else(|| "<none>".to_owned()).into(),
            number(object, "revision").into(),
            age(object, now),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["controllerrevisions"],
            ..Grants::default()
        }
    }
}
