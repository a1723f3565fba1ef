//! ResourceSlice: lists some or all of the devices in a DRA driver's pool. It also specifies which nodes can access
//! those devices.

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::meta;
use trireme_model::status::Errors;
use trireme_model::validate::not_negative;

use super::field_cursor::FieldCursor;
use super::{device, driver_name, pool_name};
use crate::checks::check_immutable;
use crate::defaulting::{default, each};
use crate::kinds::rules::{Rules, age};
use crate::printing::Column;

/// Maximum number of devices in a ResourceSlice. The limit is halved if any device has taints or consumes shared
/// counters.
const MAX_DEVICES: usize = 128;
const MAX_COUNTER_SETS: usize = 8;

pub(in crate::kinds) struct ResourceSlice;

impl Rules for ResourceSlice {
    fn default(&self, object: &mut Value) {
        if let Some(Value::Object(pool)) = object.pointer_mut("/spec/pool") {
            default(pool, "generation", 0);
        }
    }

    fn tracks_generation(&self) -> bool {
        true
    }

    /// Preserves a device taint's `timeAdded` when a driver rewrites the taint without that field.
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        for device in each(
            new.get_mut("spec").and_then(Value::as_object_mut),
            "devices",
        ) {
            let mut stored = items(&old["spec"]["devices"]).iter();
            let Some(stored) = stored.find(|candidate| candidate["name"] == device["name"]) else {
                continue;
            };
            for taint in each(device.as_object_mut(), "taints") {
                let is_same_taint = |candidate: &&Value| {
                    ["key", "effect"]
                        .iter()
                        .all(|field| candidate[*field] == taint[*field])
                };
                if let Some(time_added) = items(&stored["taints"])
                    .iter()
                    .find(is_same_taint)
                    .and_then(|taint| taint.get("timeAdded"))
                {
                    default(meta::map_mut(taint), "timeAdded", time_added.clone());
                }
            }
        }
    }

    fn validate(&self, object: &Value, errors: &mut Errors) {
        let spec = FieldCursor::new(object, "spec");
        spec.field("driver").name(driver_name, errors);
        let pool = spec.field("pool");
        pool.field("name").name(pool_name, errors);
        not_negative(pool.value, &pool.path, &["generation"], errors);

        let count = pool.field("resourceSliceCount");
        if count.value.as_i64().is_none_or(|count| count <= 0) {
            errors.push(count.invalid("must be greater than zero"));
        }
        device::check_node_selection(
            &spec,
            &[
                "nodeName",
                "nodeSelector",
                "allNodes",
                "perDeviceNodeSelection",
            ],
            errors,
        );
        if spec.if_set("devices").is_some() {
            spec.forbid(
                "sharedCounters",
                "a slice cannot have both devices and sharedCounters; move the counters to another slice of the pool",
                errors,
            );
        }

        for set in spec
            .field("sharedCounters")
            .set("name", MAX_COUNTER_SETS, errors)
        {
            device::check_counters(&set, errors);
        }

        let is_plain = |device: &Value| {
            items(&device["taints"]).is_empty() && items(&device["consumesCounters"]).is_empty()
        };
        let max_devices = match items(&spec.value["devices"]).iter().all(is_plain) {
            true => MAX_DEVICES,
            false => MAX_DEVICES / 2,
        };
        for entry in spec.field("devices").set("name", max_devices, errors) {
            device::check(&entry, spec.value["perDeviceNodeSelection"] == true, errors);
        }
    }

    fn validate_update(&self, new: &Value, old: &Value, errors: &mut Errors) {
        for path in [
            &["spec", "driver"][..],
            &["spec", "nodeName"],
            &["spec", "pool", "name"],
        ] {
            check_immutable(new, old, path, "field is immutable", errors);
        }
    }

    fn columns(&self) -> Vec<Column<'_>> {
        vec![
            Column::NAME,
            Column::text("Node", "The node that has the devices."),
            Column::text("Driver", "The driver that publishes the devices."),
            Column::text("Pool", "The pool that the devices belong to."),
            Column::AGE,
        ]
    }

    fn cells(&self, object: &Value, now: jiff::Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        vec![
            meta::name(object).into(),
            text(spec, "nodeName").into(),
            text(spec, "driver").into(),
            text(&spec["pool"], "name").into(),
            age(object, now),
        ]
    }

    fn empty_object(&self) -> Value {
        serde_json::json!({"metadata": {}, "spec": {}})
    }
}
