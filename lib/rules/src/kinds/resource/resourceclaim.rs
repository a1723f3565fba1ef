//! ResourceClaim: a request for devices, and the resulting allocation.

use serde_json::Value;
use trireme_model::json::items;
use trireme_model::meta;
use trireme_model::status::Errors;

use super::field_cursor::FieldCursor;
use super::{allocation, request};
use crate::checks::check_immutable;
use crate::defaulting::child;
use crate::kinds::rules::{Grants, Rules, age};
use crate::printing::Column;

pub(in crate::kinds) struct ResourceClaim;

impl Rules for ResourceClaim {
    fn default(&self, object: &mut Value) {
        request::default(object);
        if let Some(allocation @ Value::Object(_)) = object.pointer_mut("/status/allocation") {
            child(allocation, "devices");
        }
    }

    fn prepare_status(&self, new: &mut Value, old: &Value) {
        allocation::drop_deallocated_status(new, old);
    }

    fn validate_create(&self, object: &Value, errors: &mut Errors) {
        request::check(&FieldCursor::new(object, "spec"), errors);
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        check_immutable(new, old, &["spec"], "field is immutable", errors);
    }

    fn validate_status(&self, new: &Value, old: &Value, errors: &mut Errors) {
        allocation::check(new, old, errors);
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text(
                "State",
                "Whether the claim is pending, allocated, reserved or deleted.",
            ),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let status = &object["status"];
        let is_deleted = meta::deletion_timestamp(object).is_some();
        let is_allocated = !status["allocation"].is_null();
        let states = [
            ("deleted", is_deleted),
            ("pending", !is_deleted && !is_allocated),
            ("allocated", is_allocated),
            ("reserved", !items(&status["reservedFor"]).is_empty()),
        ];
        let states: Vec<&str> = states
            .iter()
            .filter(|state| state.1)
            .map(|state| state.0)
            .collect();
        vec![
            meta::name(object).into(),
            states.join(",").into(),
            age(object, now),
        ]
    }

    fn grants(&self) -> Grants {
        Grants {
            view: &["resourceclaims", "resourceclaims/status"],
            edit: &["resourceclaims"],
            ..Grants::default()
        }
    }
}
