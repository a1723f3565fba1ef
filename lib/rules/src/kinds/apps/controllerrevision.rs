//! ControllerRevision: an immutable snapshot of a DaemonSet's or StatefulSet's template.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::not_negative;

use crate::checks::check_immutable;
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;
use crate::printing::cells::number;

pub(in crate::kinds) struct ControllerRevision;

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
