//! DeviceClass: the devices that claims mean by one name, and what their drivers are told.

use serde_json::Value;

use super::place::Place;
use super::{GROUP, PACKAGE, request};
use crate::defaults::child;
use crate::kinds::row::{Row, grouped};
use crate::kinds::rules::{Errors, Rules, age};
use crate::meta;
use crate::table::Column;
use crate::validate::name;

pub static ROW: Row = Row {
    namespaced: false,
    ..grouped(
        GROUP,
        PACKAGE,
        "DeviceClass",
        "deviceclasses",
        "deviceclass",
        "/registry/resource.k8s.io/deviceclasses",
        &DeviceClass,
    )
};

struct DeviceClass;

impl Rules for DeviceClass {
    fn default(&self, object: &mut Value) {
        child(object, "spec");
    }

    fn counts_generations(&self) -> bool {
        true
    }

    fn check(&self, object: &Value, errors: &mut Errors) {
        let spec = Place::of(object, "spec");
        request::selectors(&spec, errors);
        for config in spec.at("config").list(request::LIST_MAX, errors) {
            request::configuration(&config, errors);
        }
        if let Some(resource) = spec.given("extendedResourceName") {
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

    fn unborn(&self) -> Value {
        serde_json::json!({"metadata": {}, "spec": {}})
    }
}
