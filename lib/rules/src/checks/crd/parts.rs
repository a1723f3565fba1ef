//! Validation of a CRD version's printer columns, scale subresource and selectable fields.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};

use crate::schema::{SchemaType, Structural, field_path};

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
/// Maximum number of `selectableFields` in one CRD version.
const MAX_SELECTABLE_FIELDS: usize = 8;

/// Checks that a JSON path starts with `.`, and returns true if it does.
fn check_simple_path(json_path: &str, path: &str, errors: &mut Errors) -> bool {
    let is_valid = json_path.starts_with('.');
    if !is_valid {
        let detail = "must be a simple json path starting with .";
        errors.push(FieldError::invalid(path, json_path, detail));
    }
    is_valid
}

pub fn scale(scale: &Value, path: &str, errors: &mut Errors) {
    if !scale.is_object() {
        return;
    }
    for (field, required, prefixes, detail) in [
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
        let json_path = text(scale, field);
        let path = format!("{path}.scale.{field}");
        if json_path.is_empty() {
            if required {
                errors.push(FieldError::required(path, ""));
            }
        } else if check_simple_path(json_path, &path, errors)
            && !prefixes.iter().any(|prefix| json_path.starts_with(prefix))
        {
            errors.push(FieldError::invalid(path, json_path, detail));
        }
    }
}

pub fn columns(columns: &Value, path: &str, errors: &mut Errors) {
    for (index, column) in items(columns).iter().enumerate() {
        let field_at = |field: &str| format!("{path}[{index}].{field}");
        if text(column, "name").is_empty() {
            errors.push(FieldError::required(field_at("name"), ""));
        }
        let kind = text(column, "type");
        let format = text(column, "format");
        let detail = format!("must be one of {}", TYPES.join(","));
        if kind.is_empty() {
            errors.push(FieldError::required(field_at("type"), detail));
        } else if !TYPES.contains(&kind) {
            errors.push(FieldError::invalid(field_at("type"), kind, detail));
        }
        if !format.is_empty() && !FORMATS.contains(&format) {
            let detail = format!("must be one of {}", FORMATS.join(","));
            errors.push(FieldError::invalid(field_at("format"), format, detail));
        }
        match text(column, "jsonPath") {
            "" => errors.push(FieldError::required(field_at("JSONPath"), "")),
            json_path => {
                check_simple_path(json_path, &field_at("JSONPath"), errors);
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
        let json_path = text(field, "jsonPath");
        let path = format!("{path}[{index}].jsonPath");
        if json_path.is_empty() {
            errors.push(FieldError::required(path, ""));
            continue;
        }

        let found = match json_path.contains('[') {
            true => Err("array notation is not allowed".to_owned()),
            false => field_path(json_path, &schema).map_err(|error| error.to_string()),
        };
        if let Err(detail) = found {
            let detail = format!("is an invalid path: {detail}");
            errors.push(FieldError::invalid(path, json_path, detail));
            continue;
        }

        let names: Vec<&str> = json_path.split('.').skip(1).collect();
        if names.first() == Some(&"metadata") {
            let detail = "must not point to fields in metadata";
            errors.push(FieldError::invalid(path.clone(), json_path, detail));
        }

        let schema_type = schema.at(&names).map(|schema| schema.schema_type);
        if !matches!(
            schema_type,
            Some(SchemaType::String | SchemaType::Boolean | SchemaType::Integer)
        ) {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats \
                       are allowed.";
            errors.push(FieldError::invalid(path.clone(), json_path, detail));
        }

        if !seen.insert(json_path) {
            errors.push(FieldError::duplicate(path, json_path));
        }
    }

    if seen.len() > MAX_SELECTABLE_FIELDS {
        errors.push(FieldError::too_many(
            path,
            seen.len(),
            MAX_SELECTABLE_FIELDS,
        ));
    }
}
