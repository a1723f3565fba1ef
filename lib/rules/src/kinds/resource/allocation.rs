//! Validation of a ResourceClaim's status: the allocated devices, their consumers, and the device status that drivers
//! report.

use std::net::IpAddr;

use serde_json::Value;
use trireme_model::dra::{MAX_ALLOCATION_RESULTS, MAX_CONSUMERS};
use trireme_model::json::items;
use trireme_model::meta;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{name, one_of, scheduling};

use super::field_cursor::{FieldCursor, check_unique};
use super::{attribute_name, device, driver_name, pool_name, request};

const MAX_CONFIGS: usize = 64;
const MAX_CONDITIONS: usize = 8;
const MAX_ADDRESSES: usize = 16;
const MAX_INTERFACE_BYTES: usize = 256;
const MAX_HARDWARE_ADDRESS_BYTES: usize = 128;

/// The fields that together identify an allocated device in a ResourceClaim's status.
const IDENTITY: [&str; 4] = ["driver", "pool", "device", "shareID"];

fn is_allocated(allocation: &Value, device: &Value) -> bool {
    // Search only the first [`MAX_ALLOCATION_RESULTS`] allocated devices, which bounds the cost of validation. A longer
    // list is rejected by a separate check.
    let mut results = items(&allocation["devices"]["results"])
        .iter()
        .take(MAX_ALLOCATION_RESULTS);
    results.any(|result| {
        IDENTITY
            .iter()
            .all(|field| result[*field] == device[*field])
    })
}

/// If this update removes a ResourceClaim's allocation, also removes `status.devices`, the status that drivers reported
/// for the allocated devices.
pub(super) fn drop_deallocated_status(new: &mut Value, old: &Value) {
    let is_released =
        new["status"]["allocation"].is_null() && !old["status"]["allocation"].is_null();
    if is_released && let Some(Value::Object(status)) = new.get_mut("status") {
        status.remove("devices");
    }
}

pub(super) fn check(new: &Value, old: &Value, errors: &mut Errors) {
    let status = FieldCursor::new(new, "status");
    let before = &old["status"];
    let reserved = status.field("reservedFor");
    let consumers = reserved.list(MAX_CONSUMERS, errors);
    check_unique(&consumers, &["uid"], errors);
    for consumer in &consumers {
        for field in ["resource", "name", "uid"] {
            consumer.field(field).name(|_| Vec::new(), errors);
        }
    }

    let is_new =
        |consumer: &FieldCursor<'_>| !items(&before["reservedFor"]).contains(consumer.value);
    if meta::deletion_timestamp(new).is_some() && consumers.iter().any(is_new) {
        errors.push(FieldError::forbidden(
            reserved.path,
            "new entries may not be added while the claim is being deleted",
        ));
    }

    match status.if_set("allocation") {
        None => status.forbid(
            "reservedFor",
            "may not be specified when `allocation` is not set",
            errors,
        ),
        Some(it) if before["allocation"].is_null() => check_allocation(&it, &new["spec"], errors),
        Some(it) if *it.value != before["allocation"] => {
            errors.push(it.invalid("field is immutable"))
        }
        Some(_) => {}
    }

    let reports = status.field("devices").list(MAX_ALLOCATION_RESULTS, errors);
    check_unique(&reports, &IDENTITY, errors);
    for report in &reports {
        if !is_allocated(&status.value["allocation"], report.value) {
            errors.push(report.invalid("must be an allocated device in the claim"));
        }
        check_device_status(report, errors);
    }
}

fn check_allocation(allocation: &FieldCursor<'_>, spec: &Value, errors: &mut Errors) {
    let devices = allocation.field("devices");
    for result in devices
        .field("results")
        .list(MAX_ALLOCATION_RESULTS, errors)
    {
        request::check_reference(&result.field("request"), spec, errors);
        result.field("driver").name(driver_name, errors);
        result.field("pool").name(pool_name, errors);
        result.field("device").name(name::label, errors);
        device::check_binding_conditions(&result, errors);
        for amount in result
            .field("consumedCapacity")
            .entries(attribute_name, errors)
        {
            amount.not_negative(errors);
        }
    }

    for config in devices.field("config").list(MAX_CONFIGS, errors) {
        one_of(
            config.value,
            &config.path,
            "source",
            &["FromClaim", "FromClass"],
            errors,
        );
        request::check_references(&config, spec, errors);
        request::check_config(&config, errors);
    }

    if let Some(selector) = allocation.if_set("nodeSelector") {
        scheduling::node_selector(selector.value, &selector.path, errors);
    }
}

fn check_device_status(report: &FieldCursor<'_>, errors: &mut Errors) {
    let conditions = report.field("conditions").list(MAX_CONDITIONS, errors);
    check_unique(&conditions, &["type"], errors);
    for condition in conditions {
        condition.field("type").name(name::qualified, errors);
        one_of(
            condition.value,
            &condition.path,
            "status",
            &["False", "True", "Unknown"],
            errors,
        );
        for field in ["reason", "lastTransitionTime"] {
            condition.field(field).name(|_| Vec::new(), errors);
        }
    }

    if let Some(data) = report.if_set("data") {
        data.opaque(errors);
    }
    let network = report.field("networkData");
    network
        .field("interfaceName")
        .max_length(MAX_INTERFACE_BYTES, errors);
    network
        .field("hardwareAddress")
        .max_length(MAX_HARDWARE_ADDRESS_BYTES, errors);

    let addresses = network.field("ips").list(MAX_ADDRESSES, errors);
    check_unique(&addresses, &[], errors);
    for entry in addresses {
        let (address, bits) = entry.text().split_once('/').unwrap_or_default();
        let parsed = (address.parse::<IpAddr>(), bits.parse::<u8>());
        if !matches!(
            parsed,
            (Ok(IpAddr::V4(_)), Ok(..=32)) | (Ok(IpAddr::V6(_)), Ok(..=128))
        ) {
            errors.push(
                entry.invalid("must be an IP address with a prefix length, such as 10.9.8.7/24"),
            );
        }
    }
}
