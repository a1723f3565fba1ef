//! Validation of a device in a ResourceSlice.

use trireme_cel::Version;
use trireme_model::json::items;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{name, one_of, scheduling};

use super::attribute_name;
use super::field_cursor::{FieldCursor, check_unique};
use super::request::EFFECTS;

/// Maximum number of attributes plus capacities of one device in a ResourceSlice.
const MAX_ATTRIBUTES_AND_CAPACITIES: usize = 32;
const MAX_ATTRIBUTE_BYTES: usize = 64;
const MAX_TAINTS: usize = 16;
const MAX_COUNTER_SETS: usize = 2;
const MAX_COUNTERS: usize = 32;
const MAX_BINDING_CONDITIONS: usize = 4;
const MAX_VALID_VALUES: usize = 10;

const NODE_SELECTION_FIELDS: [&str; 3] = ["nodeName", "nodeSelector", "allNodes"];

/// Validates a device. `per_device_selection` is true if the slice sets `perDeviceNodeSelection`, so that each device
/// specifies its own nodes.
pub(super) fn check(device: &FieldCursor<'_>, per_device_selection: bool, errors: &mut Errors) {
    let attributes = device.field("attributes").entries(attribute_name, errors);
    let capacities = device.field("capacity").entries(attribute_name, errors);
    if attributes.len() + capacities.len() > MAX_ATTRIBUTES_AND_CAPACITIES {
        errors.push(device.invalid(format!(
            "the total number of attributes and capacities must not exceed {MAX_ATTRIBUTES_AND_CAPACITIES}"
        )));
    }

    for attribute in &attributes {
        check_attribute(attribute, errors);
    }
    for capacity in capacities {
        if device.value["allowMultipleAllocations"] != true {
            capacity.forbid(
                "requestPolicy",
                "allowMultipleAllocations must be true",
                errors,
            );
        } else if let Some(input) = capacity.if_set("requestPolicy") {
            check_request_policy(
                &input,
                capacity.field("value").amount().unwrap_or(0),
                errors,
            );
        }
    }

    for taint in device.field("taints").list(MAX_TAINTS, errors) {
        taint.field("key").name(name::qualified, errors);
        taint
            .field("value")
            .optional_name(name::label_value, errors);
        one_of(taint.value, &taint.path, "effect", &EFFECTS, errors);
    }

    for consumption in device
        .field("consumesCounters")
        .set("counterSet", MAX_COUNTER_SETS, errors)
    {
        check_counters(&consumption, errors);
    }

    if per_device_selection {
        check_node_selection(device, &NODE_SELECTION_FIELDS, errors);
    } else {
        for field in NODE_SELECTION_FIELDS {
            device.forbid(
                field,
                "may only be set when spec.perDeviceNodeSelection is true",
                errors,
            );
        }
    }

    check_binding_conditions(device, errors);
    let detail = "mapping devices to a node's allocatable CPU or memory is not supported";
    device.forbid("nodeAllocatableResourceMappings", detail, errors);
}

fn check_attribute(attribute: &FieldCursor<'_>, errors: &mut Errors) {
    for list in ["bools", "ints", "strings", "versions"] {
        attribute.forbid(list, "list-valued attributes are not supported", errors);
    }
    attribute.exactly_one(&["bool", "int", "string", "version"], errors);
    attribute
        .field("string")
        .max_length(MAX_ATTRIBUTE_BYTES, errors);
    if let Some(version) = attribute.if_set("version") {
        version.max_length(MAX_ATTRIBUTE_BYTES, errors);
        if Version::parse(version.text()).is_err() {
            errors.push(version.invalid("must be a semantic version, as in 1.2.3"));
        }
    }
}

/// Validates the `requestPolicy` of a device capacity that several claims can share. The policy restricts the amounts
/// that a claim can request. `capacity` is the device's total amount.
fn check_request_policy(policy: &FieldCursor<'_>, capacity: i128, errors: &mut Errors) {
    let default = policy.field("default");
    let values = policy.field("validValues").list(MAX_VALID_VALUES, errors);
    let range = policy.field("validRange");
    let [min, max, step] = ["min", "max", "step"].map(|field| range.field(field));
    for input in values.iter().chain([&default, &min, &max, &step]) {
        if input
            .amount()
            .is_some_and(|amount| !(0..=capacity).contains(&amount))
        {
            errors.push(input.invalid("must be between 0 and the capacity's value"));
        }
    }

    if values.is_empty() && range.value.is_null() {
        return;
    }
    policy.exactly_one(&["validValues", "validRange"], errors);
    let Some(default_amount) = default.amount() else {
        errors.push(FieldError::required(
            default.path,
            "required when validValues or validRange is set",
        ));
        return;
    };
    if range.value.is_null() {
        if !values.is_sorted_by(|attribute, next| attribute.amount() < next.amount()) {
            errors.push(
                policy
                    .field("validValues")
                    .invalid("must be in ascending order"),
            );
        }
        if !values
            .iter()
            .any(|value| value.amount() == Some(default_amount))
        {
            errors.push(default.invalid("must be one of validValues"));
        }
        return;
    }

    let Some(min_amount) = min.amount() else {
        errors.push(FieldError::required(min.path, ""));
        return;
    };
    if !(min_amount..=max.amount().unwrap_or(capacity)).contains(&default_amount) {
        errors.push(default.invalid("must be within validRange"));
    }

    match step.amount() {
        None => {}
        Some(..=0) => errors.push(step.invalid("must be greater than zero")),
        Some(step) => {
            for input in [default, max] {
                if input
                    .amount()
                    .is_some_and(|amount| amount.saturating_sub(min_amount) % step != 0)
                {
                    errors.push(
                        input.invalid(
                            "must equal validRange.min plus a multiple of validRange.step",
                        ),
                    );
                }
            }
        }
    }
}

/// Validates the `counters` map of `parent` in a ResourceSlice. `parent` is either a set of counters that devices
/// share, or an entry that says how much of such a set one device consumes.
pub(super) fn check_counters(parent: &FieldCursor<'_>, errors: &mut Errors) {
    let counters = parent.field("counters");
    let all = counters.entries(name::label, errors);
    match all.len() {
        0 => errors.push(FieldError::required(counters.path, "")),
        1..=MAX_COUNTERS => {}
        count => errors.push(FieldError::too_many(counters.path, count, MAX_COUNTERS)),
    }
    for counter in all {
        counter.field("value").not_negative(errors);
    }
}

/// Validates how a ResourceSlice, or one of its devices, specifies the nodes that can access it. Exactly one of
/// `fields`, such as `nodeName` or `allNodes`, must be set.
pub(super) fn check_node_selection(parent: &FieldCursor<'_>, fields: &[&str], errors: &mut Errors) {
    parent.exactly_one(fields, errors);
    for field in fields.iter().filter_map(|field| parent.if_set(field)) {
        if *field.value == false {
            errors.push(field.invalid("must be either unset or set to true"));
        }
    }
    if let Some(node) = parent.if_set("nodeName") {
        node.name(name::subdomain, errors);
    }
    if let Some(selector) = parent.if_set("nodeSelector") {
        scheduling::node_selector(selector.value, &selector.path, errors);
        let terms = selector.field("nodeSelectorTerms");
        if items(terms.value).len() > 1 {
            errors.push(terms.invalid("must have exactly one node selector term"));
        }
    }
}

pub(super) fn check_binding_conditions(parent: &FieldCursor<'_>, errors: &mut Errors) {
    let lists = ["bindingConditions", "bindingFailureConditions"];
    let [mut all, failures] =
        lists.map(|list| parent.field(list).list(MAX_BINDING_CONDITIONS, errors));
    if all.is_empty() != failures.is_empty() {
        errors.push(
            parent.invalid("bindingConditions and bindingFailureConditions must be set together"),
        );
    }
    all.extend(failures);
    check_unique(&all, &[], errors);
    for condition in all {
        condition.name(name::qualified, errors);
    }
}
