//! What a claim asks for, be it in a template: requests, constraints among them, and what their drivers are told.

use serde_json::Value;

use super::place::{Place, unique};
use super::{driver_name, trait_name};
use crate::defaults::{child, default_text, each, text};
use crate::devices::Selector;
use crate::kinds::Errors;
use crate::meta::map_mut;
use crate::status::FieldError;
use crate::validate::{items, name, one_of};

/// Requests, constraints, selectors, configurations.
pub(super) const LIST_MAX: usize = 32;
const ALTERNATIVES_MAX: usize = 8;
const TOLERATIONS_MAX: usize = 16;
const EXPRESSION_MAX_BYTES: usize = 10 * 1024;

pub(super) const EFFECTS: [&str; 3] = ["NoExecute", "NoSchedule", "None"];

/// The defaults of whatever has a claim's `spec`.
pub(super) fn default(holder: &mut Value) {
    let spec = map_mut(holder).entry("spec").or_insert(Value::Null);
    for request in each(Some(child(spec, "devices")), "requests") {
        if let Some(exactly) = request.get_mut("exactly") {
            default_wish(exactly);
        }
        each(request.as_object_mut(), "firstAvailable").for_each(default_wish);
    }
}

fn default_wish(wish: &mut Value) {
    let is_counted = wish["count"].as_i64().is_some_and(|count| count != 0);
    let wish = map_mut(wish);
    default_text(wish, "allocationMode", "ExactCount");
    if text(wish, "allocationMode") == "ExactCount" && !is_counted {
        wish.insert("count".to_owned(), 1.into());
    }
    for toleration in each(Some(wish), "tolerations") {
        default_text(map_mut(toleration), "operator", "Equal");
    }
}

pub(super) fn check(spec: &Place<'_>, errors: &mut Errors) {
    let devices = spec.at("devices");
    for request in devices.at("requests").set("name", LIST_MAX, errors) {
        request.exactly_one(&["exactly", "firstAvailable"], errors);
        let alternatives = request
            .at("firstAvailable")
            .set("name", ALTERNATIVES_MAX, errors);
        for one in alternatives.into_iter().chain(request.given("exactly")) {
            wish(&one, errors);
        }
    }
    for constraint in devices.at("constraints").list(LIST_MAX, errors) {
        references(&constraint, spec.value, errors);
        let sorts = ["matchAttribute", "distinctAttribute"];
        constraint.exactly_one(&sorts, errors);
        for attribute in sorts.iter().filter_map(|sort| constraint.given(sort)) {
            attribute.name(trait_name, errors);
            if !attribute.text().contains('/') {
                errors.push(attribute.invalid("must include a domain, as in example.com/numa"));
            }
        }
    }
    for config in devices.at("config").list(LIST_MAX, errors) {
        references(&config, spec.value, errors);
        configuration(&config, errors);
    }
}

fn wish(wish: &Place<'_>, errors: &mut Errors) {
    wish.at("deviceClassName").name(name::subdomain, errors);
    selectors(wish, errors);
    one_of(
        wish.value,
        &wish.path,
        "allocationMode",
        &["All", "ExactCount"],
        errors,
    );
    let count = wish.at("count");
    match (
        wish.at("allocationMode").text(),
        count.value.as_i64().unwrap_or(0),
    ) {
        ("All", ..=-1 | 1..) => {
            errors.push(count.invalid("must not be specified when allocationMode is 'All'"))
        }
        ("ExactCount", ..=0) => errors.push(count.invalid("must be greater than zero")),
        _ => {}
    }
    for amount in wish
        .at("capacity")
        .at("requests")
        .entries(trait_name, errors)
    {
        amount.not_negative(errors);
    }
    for toleration in wish.at("tolerations").list(TOLERATIONS_MAX, errors) {
        toleration.at("key").name_if_given(name::qualified, errors);
        one_of(
            toleration.value,
            &toleration.path,
            "operator",
            &["Equal", "Exists"],
            errors,
        );
        let value = toleration.at("value");
        value.name_if_given(name::label_value, errors);
        if toleration.value["operator"] == "Exists" && !value.text().is_empty() {
            errors.push(value.invalid("must be empty for operator `Exists`"));
        }
        if !toleration.at("effect").text().is_empty() {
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

/// Those of a request or a class.
pub(super) fn selectors(holder: &Place<'_>, errors: &mut Errors) {
    for selector in holder.at("selectors").list(LIST_MAX, errors) {
        let expression = selector.at("cel").at("expression");
        errors.push(match expression.text() {
            "" => FieldError::required(expression.path, ""),
            text if text.len() > EXPRESSION_MAX_BYTES => {
                FieldError::too_long(expression.path, EXPRESSION_MAX_BYTES)
            }
            text => match Selector::compile(text) {
                Err(why) => expression.invalid(why.to_string()),
                Ok(it) if it.is_too_costly() => {
                    FieldError::forbidden(expression.path, "too complex, exceeds cost limit")
                }
                Ok(_) => continue,
            },
        });
    }
}

pub(super) fn configuration(config: &Place<'_>, errors: &mut Errors) {
    let opaque = config.at("opaque");
    opaque.at("driver").name(driver_name, errors);
    opaque.at("parameters").opaque(errors);
}

/// The `requests` that something is meant for.
pub(super) fn references(holder: &Place<'_>, spec: &Value, errors: &mut Errors) {
    let names = holder.at("requests").list(LIST_MAX, errors);
    unique(&names, &[], errors);
    for name in &names {
        reference(name, spec, errors);
    }
}

pub(super) fn reference(name: &Place<'_>, spec: &Value, errors: &mut Errors) {
    let is_meant = |request: &Value| match name.text().split_once('/') {
        None => request["name"] == name.text(),
        Some((outer, inner)) => {
            let mut alternatives = items(&request["firstAvailable"]).iter().take(LIST_MAX);
            request["name"] == outer && alternatives.any(|it| it["name"] == inner)
        }
    };
    // A longer list is an error of its own.
    if !items(&spec["devices"]["requests"])
        .iter()
        .take(LIST_MAX)
        .any(is_meant)
    {
        errors.push(
            name.invalid("must be the name of a request in the claim, or REQUEST/SUBREQUEST"),
        );
    }
}
