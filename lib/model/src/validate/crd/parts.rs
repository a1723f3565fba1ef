//! What a version has beside its schema: columns, scale and selectable fields.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::schema::{Form, Structural, field_path};
use crate::status::FieldError;
use crate::validate::{Errors, items, text};

const TYPES: [&str; 5] = ["boolean", "date", "integer", "number", "string"];
const FORMATS: [&str; 8] = [
    "byte",
    "date",
    "date-time",
    "double",
    "float",
    "int32",
    "int64",
    "password",
];
/// Most fields that selectors may name.
const SELECTABLE_MAX: usize = 8;

/// A path that begins at the object.
fn simple(given: &str, path: &str, errors: &mut Errors) -> bool {
    let good = given.starts_with('.');
    if !good {
        let why = "must be a simple json path starting with .";
        errors.push(FieldError::invalid(path, given, why));
    }
    good
}

pub fn scale(scale: &Value, path: &str, errors: &mut Errors) {
    if !scale.is_object() {
        return;
    }
    for (field, required, under, why) in [
        (
            "specReplicasPath",
            true,
            &[".spec."][..],
            "should be a json path under .spec",
        ),
        (
            "statusReplicasPath",
            true,
            &[".status."][..],
            "should be a json path under .status",
        ),
        (
            "labelSelectorPath",
            false,
            &[".spec.", ".status."][..],
            "should be a json path under either .spec or .status",
        ),
    ] {
        let (given, path) = (text(scale, field), format!("{path}.scale.{field}"));
        if given.is_empty() {
            if required {
                errors.push(FieldError::required(path, ""));
            }
        } else if simple(given, &path, errors) && !under.iter().any(|it| given.starts_with(it)) {
            errors.push(FieldError::invalid(path, given, why));
        }
    }
}

pub fn columns(columns: &Value, path: &str, errors: &mut Errors) {
    for (index, column) in items(columns).iter().enumerate() {
        let at = |field: &str| format!("{path}[{index}].{field}");
        if text(column, "name").is_empty() {
            errors.push(FieldError::required(at("name"), ""));
        }
        let (kind, format) = (text(column, "type"), text(column, "format"));
        let why = format!("must be one of {}", TYPES.join(","));
        if kind.is_empty() {
            errors.push(FieldError::required(at("type"), why));
        } else if !TYPES.contains(&kind) {
            errors.push(FieldError::invalid(at("type"), kind, why));
        }
        if !format.is_empty() && !FORMATS.contains(&format) {
            let why = format!("must be one of {}", FORMATS.join(","));
            errors.push(FieldError::invalid(at("format"), format, why));
        }
        match text(column, "jsonPath") {
            "" => errors.push(FieldError::required(at("JSONPath"), "")),
            given => {
                simple(given, &at("JSONPath"), errors);
            }
        }
    }
}

pub fn selectable(fields: &Value, schema: &Value, path: &str, errors: &mut Errors) {
    let fields = items(fields);
    if fields.is_empty() {
        return;
    }
    let schema = Structural::read(schema);
    let mut seen = BTreeSet::new();
    for (index, field) in fields.iter().enumerate() {
        let (given, path) = (text(field, "jsonPath"), format!("{path}[{index}].jsonPath"));
        if given.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }
        let found = match given.contains('[') {
            true => Err("array notation is not allowed".to_owned()),
            false => field_path(given, &schema),
        };
        if let Err(why) = found {
            let why = format!("is an invalid path: {why}");
            errors.push(FieldError::invalid(path, given, why));
            continue;
        }
        let names: Vec<&str> = given.split('.').skip(1).collect();
        if names.first() == Some(&"metadata") {
            let why = "must not point to fields in metadata";
            errors.push(FieldError::invalid(path.clone(), given, why));
        }
        let form = schema.at(&names).map(|schema| schema.form);
        if !matches!(form, Some(Form::String | Form::Boolean | Form::Integer)) {
            let why = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats \
                       are allowed.";
            errors.push(FieldError::invalid(path.clone(), given, why));
        }
        if !seen.insert(given) {
            errors.push(FieldError::duplicate(path, given));
        }
    }
    if seen.len() > SELECTABLE_MAX {
        errors.push(FieldError::too_many(path, seen.len(), SELECTABLE_MAX));
    }
}
