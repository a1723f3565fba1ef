//! Defaulting and validation of the spec of a ResourceClaim or ResourceClaimTemplate: device requests, constraints and
//! driver configuration.

use serde_json::Value;
use trireme_device_selector::Selector;
use trireme_model::json::items;
use trireme_model::meta::map_mut;
use trireme_model::status::{Errors, FieldError};
use trireme_model::validate::{name, one_of};

use super::field_cursor::{FieldCursor, check_unique};
use super::{attribute_name, driver_name};
use crate::defaulting::{child, default_text, each, text};

/// Maximum length of each of these lists in a ResourceClaim spec: requests, constraints, selectors and configurations.
pub(super) const MAX_LIST_ITEMS: usize = 32;
const MAX_SUBREQUESTS: usize = 8;
const MAX_TOLERATIONS: usize = 16;
const MAX_EXPRESSION_BYTES: usize = 10 * 1024;

pub(super) const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

/// Applies the defaults to the claim spec in the `spec` field of `parent`.
pub(super) fn default(parent: &mut Value) {
    let spec = map_mut(parent).entry("spec").or_insert(Value::Null);
    for request in each(Some(child(spec, "devices")), "requests") {
        if let Some(exactly) = request.get_mut("exactly") {
            default_request(exactly);
        }
        each(request.as_object_mut(), "firstAvailable").for_each(default_request);
    }
}

fn default_request(request: &mut Value) {
    let has_count = request["count"].as_i64().is_some_and(|count| count != 0);
    let request = map_mut(request);
    default_text(request, "allocationMode", "ExactCount");
    if text(request, "allocationMode") == "ExactCount" && !has_count {
        request.insert("count".to_owned(), 1.into());
    }
    for toleration in each(Some(request), "tolerations") {
        default_text(map_mut(toleration), "operator", "Equal");
    }
}

pub(super) fn check(spec: &FieldCursor<'_>, errors: &mut Errors) {
    let devices = spec.field("devices");
    for request in devices
        .field("requests")
        .set("name", MAX_LIST_ITEMS, errors)
    {
        request.exactly_one(&["exactly", "firstAvailable"], errors);
        let alternatives = request
            .field("firstAvailable")
            .set("name", MAX_SUBREQUESTS, errors);
        for alternative in alternatives.into_iter().chain(request.if_set("exactly")) {
            check_request(&alternative, errors);
        }
    }
    for constraint in devices.field("constraints").list(MAX_LIST_ITEMS, errors) {
        check_references(&constraint, spec.value, errors);
        let fields = ["matchAttribute", "distinctAttribute"];
        constraint.exactly_one(&fields, errors);
        for attribute in fields.iter().filter_map(|field| constraint.if_set(field)) {
            attribute.name(attribute_name, errors);
            if !attribute.text().contains('/') {
                errors.push(attribute.invalid("must include a domain, as in example.com/numa"));
            }
        }
    }
    for config in devices.field("config").list(MAX_LIST_ITEMS, errors) {
        check_references(&config, spec.value, errors);
        check_config(&config, errors);
    }
}

fn check_request(request: &FieldCursor<'_>, errors: &mut Errors) {
    request
        .field("deviceClassName")
        .name(name::subdomain, errors);
    check_selectors(request, errors);
    one_of(
        request.value,
        &request.path,
        "allocationMode",
        &["All", "ExactCount"],
        errors,
    );

    let count = request.field("count");
    match (
        request.field("allocationMode").text(),
        count.value.as_i64().unwrap_or(0),
    ) {
        ("All", ..=-1 | 1..) => {
            errors.push(count.invalid("must not be specified when allocationMode is 'All'"))
        }
        ("ExactCount", ..=0) => errors.push(count.invalid("must be greater than zero")),
        _ => {}
    }

    for amount in request
        .field("capacity")
        .field("requests")
        .entries(attribute_name, errors)
    {
        amount.not_negative(errors);
    }

    for toleration in request.field("tolerations").list(MAX_TOLERATIONS, errors) {
        toleration
            .field("key")
            .optional_name(name::qualified, errors);
        one_of(
            toleration.value,
            &toleration.path,
            "operator",
            &["Equal", "Exists"],
            errors,
        );

        let value = toleration.field("value");
        value.optional_name(name::label_value, errors);
        if toleration.value["operator"] == "Exists" && !value.text().is_empty() {
            errors.push(value.invalid("must be empty for operator `Exists`"));
        }

        if !toleration.field("effect").text().is_empty() {
            one_of(
                toleration.value,
                &toleration.path,
                "effect",
                &EFFECTS,
                errors,
            );
        }
    }
}

/// Validates the CEL selectors of a request or a DeviceClass.
pub(super) fn check_selectors(parent: &FieldCursor<'_>, errors: &mut Errors) {
    for selector in parent.field("selectors").list(MAX_LIST_ITEMS, errors) {
        let expression = selector.field("cel").field("expression");
        errors.push(match expression.text() {
            "" => FieldError::required(expression.path, ""),
            text if text.len() > MAX_EXPRESSION_BYTES => {
                FieldError::too_long(expression.path, MAX_EXPRESSION_BYTES)
            }
            text => match Selector::compile(text) {
                Err(error) => expression.invalid(error.to_string()),
                Ok(it) if it.exceeds_cost_limit() => {
                    FieldError::forbidden(expression.path, "too complex, exceeds cost limit")
                }
                Ok(_) => continue,
            },
        });
    }
}

pub(super) fn check_config(config: &FieldCursor<'_>, errors: &mut Errors) {
    let opaque = config.field("opaque");
    opaque.field("driver").name(driver_name, errors);
    opaque.field("parameters").opaque(errors);
}

/// Validates the `requests` list of a constraint or driver configuration in a ResourceClaim. Each entry must name a
/// device request in the claim's `spec`.
pub(super) fn check_references(parent: &FieldCursor<'_>, spec: &Value, errors: &mut Errors) {
    let names = parent.field("requests").list(MAX_LIST_ITEMS, errors);
    check_unique(&names, &[], errors);
    for name in &names {
        check_reference(name, spec, errors);
    }
}

pub(super) fn check_reference(name: &FieldCursor<'_>, spec: &Value, errors: &mut Errors) {
    let is_match = |request: &Value| match name.text().split_once('/') {
        None => request["name"] == name.text(),
        Some((outer, inner)) => {
            let mut alternatives = items(&request["firstAvailable"])
                .iter()
                .take(MAX_LIST_ITEMS);
            request["name"] == outer && alternatives.any(|alternative| alternative["name"] == inner)
        }
    };
    // Search at most [`MAX_LIST_ITEMS`] requests. A longer list is reported as a separate error.
    if !items(&spec["devices"]["requests"])
        .iter()
        .take(MAX_LIST_ITEMS)
        .any(is_match)
    {
        errors.push(
            name.invalid("must be the name of a request in the claim, or REQUEST/SUBREQUEST"),
        );
    }
}
