//! DeviceClass: a named selection of devices, with configuration for their drivers.

use serde_json::Value;
use trireme_model::meta;
use trireme_model::status::Errors;
use trireme_model::validate::name;

use super::field_cursor::FieldCursor;
use super::request;
use crate::defaulting::child;
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;

pub(in crate::kinds) struct DeviceClass;

impl Rules for DeviceClass {
    fn default(&self, object: &mut Value) {
        child(object, "spec");
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = FieldCursor::new(object, "spec");
        request::check_selectors(&spec, errors);
        for config in spec.field("config").list(request::MAX_LIST_ITEMS, errors) {
            request::check_config(&config, errors);
        }
        if let Some(resource) = spec.if_set("extendedResourceName") {
            resource.name(name::qualified, errors);
            if !resource.text().contains('/') || resource.text().contains("kubernetes.io/") {
                errors.push(
                    resource
                        .invalid("must be a valid extended resource name, as in example.com/gpu"),
                );
            }
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![Column::NAME, Column::AGE]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        vec![meta::name(object).into(), age(object, now)]
    }

    fn empty_object(&self) -> Value {
        serde_json::json!({"metadata": {}, "spec": {}})
    }
}
