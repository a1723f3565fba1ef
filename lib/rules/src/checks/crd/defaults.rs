//! Checks that the defaults in a CRD schema are valid against that schema.

use serde_json::Value;
use trireme_model::status::{Errors, FieldError};

use super::schema::subschemas;
use crate::schema::{Part, Structural};

pub fn check(schema: &Value, path: &str, errors: &mut Errors) {
    if !schema["default"].is_null() {
        check_default(schema, &format!("{path}.default"), errors);
    }
    for (inner_path, inner) in subschemas(schema, path) {
        let keyword = inner_path[path.len() + 1..].split('[').next();
        if matches!(
            keyword,
            Some("properties" | "items" | "additionalProperties")
        ) {
            check(inner, &inner_path, errors);
        }
    }
}

fn check_default(schema: &Value, path: &str, errors: &mut Errors) {
    let default = &schema["default"];
    let structural = Structural::read_subschema(schema);
    let mut pruned = default.clone();
    if !structural.prune(&mut pruned).is_empty() {
        let detail = "must not have unknown fields";
        errors.push(FieldError::invalid(path, default.clone(), detail));
        return;
    }
    let mut found = Errors::new();
    structural.check(default, None, Part::Whole, &mut found);
    errors.extend(found.into_iter().map(|error| {
        let full_path = match error.field.as_str() {
            "" | "<nil>" => path.to_owned(),
            field => format!("{path}.{field}"),
        };
        FieldError {
            field: full_path,
            ..error
        }
    }));
}
