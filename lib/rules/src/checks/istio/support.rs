//! Reports the fields and values of an Istio object that the mesh does not implement.

use serde_json::Value;
use trireme_model::schema::tree::{Container, Field, Shape, Type, tree};

use super::Report;
use crate::mesh_fields::{self, State};

/// The unsupported fields in which `false` is a setting.
const TRUE_BY_DEFAULT: [&str; 2] = ["enableIstioTags", "useRequestIdForTraceSampling"];
/// The types whose strings become part of an HTTP header.
const HEADER_TYPES: [&str; 7] = [
    ".ConsistentHashLB",
    ".HTTPCookie",
    ".HTTPCookieAttribute",
    ".HTTPRedirect",
    ".HTTPRewrite",
    ".JWTHeader",
    ".RegexRewrite",
];

pub fn check(definition: &str, object: &Value, report: &mut Report) {
    let mut fields = tree()
        .find(definition)
        .into_iter()
        .flat_map(|root| &root.fields);
    if let Some(Shape::Struct(index)) = fields
        .find(|field| field.name == "spec")
        .map(|field| field.shape)
    {
        message(&tree().types[index], &object["spec"], "spec", report);
    }
}

fn message(of: &Type, message_value: &Value, path: &str, report: &mut Report) {
    for field in &of.fields {
        let Some(value) = message_value.get(field.name) else {
            continue;
        };
        let path = format!("{path}.{}", field.name);
        check_support(of, field, value, &path, report);
        check_single_line(of, value, &path, report);

        let Shape::Struct(index) = field.shape else {
            continue;
        };
        let inner = &tree().types[index];
        match (field.container, value) {
            (Container::List, Value::Array(items)) => {
                for (index, item) in items.iter().enumerate() {
                    message(inner, item, &format!("{path}[{index}]"), report);
                }
            }
            (Container::Map, Value::Object(items)) => {
                for (key, item) in items {
                    message(inner, item, &format!("{path}[{key}]"), report);
                }
            }
            _ => message(inner, value, &path, report),
        }
    }
}

/// Reports a field, or a value of it, that the mesh does not implement. As in protobuf, an empty value is not set.
fn check_support(of: &Type, field: &Field, value: &Value, path: &str, report: &mut Report) {
    let is_empty = match value {
        Value::Bool(enabled) => !enabled,
        Value::Number(number) => number.as_i64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        other => other.is_null(),
    };
    let type_name = of.name.trim_start_matches("io.istio.");
    if is_empty && !TRUE_BY_DEFAULT.contains(&field.name) {
        return;
    }

    match mesh_fields::state(type_name, field.name, value.as_str()) {
        Some(State::Rejected(reason)) => report.forbidden(path, reason),
        Some(State::Warned(reason)) => report.warn(path, reason),
        Some(State::Implemented) | None => {}
    }
}

fn check_single_line(of: &Type, value: &Value, path: &str, report: &mut Report) {
    let has_control_character = value
        .as_str()
        .is_some_and(|text| text.contains(['\n', '\r', '\0']));
    if has_control_character && HEADER_TYPES.iter().any(|name| of.name.ends_with(name)) {
        report.invalid(path, value.clone(), "must not contain a line break or NUL");
    }
}
