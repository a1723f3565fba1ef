//! Checks that a CRD schema is structural: every value has a type that is declared outside of logical junctors
//! (`allOf`, `anyOf`, `oneOf` and `not`).

use serde_json::{Value, json};
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};
use trireme_re2 as pattern;

use super::schema::subschemas;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// The schema keywords that are forbidden inside `allOf`, `anyOf`, `oneOf` and `not`. Each is paired with the word that
/// completes its error message, such as "empty" in "must be empty".
const FORBIDDEN: [(&str, &str); 11] = [
    ("type", "empty"),
    ("default", "undefined"),
    ("title", "empty"),
    ("description", "empty"),
    ("nullable", "false"),
    ("x-kubernetes-preserve-unknown-fields", "false"),
    ("x-kubernetes-embedded-resource", "false"),
    ("x-kubernetes-int-or-string", "false"),
    ("x-kubernetes-list-map-keys", "empty"),
    ("x-kubernetes-list-type", "undefined"),
    ("x-kubernetes-map-type", "undefined"),
];

pub fn check(schema: &Value, path: &str, errors: &mut Errors) {
    let mut found = Errors::new();
    check_structure(schema, Level::Root, path, &mut found);
    for (junctor_path, junctor) in junctors(schema, path) {
        check_completeness(junctor, schema, path, &junctor_path, &mut found);
    }
    found.sort_by_key(ToString::to_string);
    errors.append(&mut found);
}

/// Returns the subschemas under `allOf`, `anyOf`, `oneOf` and `not`.
fn junctors<'a>(schema: &'a Value, path: &str) -> Vec<(String, &'a Value)> {
    let is_junctor = |(junctor_path, _): &(String, &Value)| {
        let keyword = junctor_path[path.len() + 1..].split('[').next();
        matches!(keyword, Some("allOf" | "anyOf" | "oneOf" | "not"))
    };
    subschemas(schema, path)
        .into_iter()
        .filter(is_junctor)
        .collect()
}

fn has_keyword(schema: &Value, keyword: &str) -> bool {
    match &schema[keyword] {
        Value::Bool(false) => keyword == "default",
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        _ => true,
    }
}

/// Checks that a schema node follows the rules for structural schemas. Applies to nodes outside of `allOf`, `anyOf`,
/// `oneOf` and `not`.
fn check_structure(schema: &Value, level: Level, path: &str, errors: &mut Errors) {
    let keyword_path = |field: &str| format!("{path}.{field}");
    let kind = text(schema, "type");
    let embedded = has_keyword(schema, "x-kubernetes-embedded-resource");
    let preserves = has_keyword(schema, "x-kubernetes-preserve-unknown-fields");
    let int_or_string = has_keyword(schema, "x-kubernetes-int-or-string");
    if kind == "array" && schema["items"].is_null() {
        errors.push(FieldError::required(
            keyword_path("items"),
            "must be specified",
        ));
    }

    if schema["items"].is_object() {
        check_structure(
            &schema["items"],
            Level::Item,
            &keyword_path("items"),
            errors,
        );
    }

    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let path = keyword_path(&format!("properties[{name}]"));
        check_structure(property, Level::Field, &path, errors);
    }
    let additional = &schema["additionalProperties"];
    if !additional.is_null() {
        if level == Level::Root {
            let detail = "must not be used at the root";
            errors.push(FieldError::forbidden(
                keyword_path("additionalProperties"),
                detail,
            ));
        }
        if embedded {
            let detail = "must not be used if x-kubernetes-embedded-resource is set";
            errors.push(FieldError::forbidden(
                keyword_path("additionalProperties"),
                detail,
            ));
        }
        if additional.is_object() {
            check_structure(
                additional,
                Level::Field,
                &keyword_path("additionalProperties"),
                errors,
            );
        }
    }

    for (keyword, is_set) in [
        ("x-kubernetes-preserve-unknown-fields", preserves),
        ("x-kubernetes-embedded-resource", embedded),
    ] {
        if int_or_string && is_set {
            let detail = "must be false if x-kubernetes-int-or-string is true";
            errors.push(FieldError::invalid(keyword_path(keyword), true, detail));
        }
    }

    check_value_validations(schema, path, errors);
    if embedded && kind != "object" {
        let detail = "must be object if x-kubernetes-embedded-resource is true";
        errors.push(match kind {
            "" => FieldError::required(keyword_path("type"), detail),
            _ => FieldError::invalid(keyword_path("type"), kind, detail),
        });
    } else if kind.is_empty() && !int_or_string && !preserves {
        let detail = match level {
            Level::Root => "must not be empty at the root",
            Level::Item => "must not be empty for specified array items",
            Level::Field => "must not be empty for specified object fields",
        };
        errors.push(FieldError::required(keyword_path("type"), detail));
    } else if level == Level::Root && !kind.is_empty() && kind != "object" {
        let detail = "must be object at the root";
        errors.push(FieldError::invalid(keyword_path("type"), kind, detail));
    }

    let has_properties = schema["properties"]
        .as_object()
        .is_some_and(|properties| !properties.is_empty());
    if embedded && !preserves && !has_properties {
        let detail = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.push(FieldError::required(keyword_path("properties"), detail));
    }

    if embedded || level == Level::Root {
        metadata(schema, level, path, errors);
    }
}

/// Checks the schemas of `apiVersion`, `kind` and `metadata` in a root or embedded object.
fn metadata(schema: &Value, level: Level, path: &str, errors: &mut Errors) {
    for (name, expected) in [
        ("kind", "string"),
        ("apiVersion", "string"),
        ("metadata", "object"),
    ] {
        let property = &schema["properties"][name];
        let kind = text(property, "type");
        if !property.is_null() && kind != expected {
            let path = format!("{path}.properties[{name}].type");
            let detail = format!("must be {expected}");
            errors.push(FieldError::invalid(path, kind, detail));
        }
    }
    if let (Level::Root, Some(metadata)) = (level, schema["properties"]["metadata"].as_object()) {
        let fields = metadata.get("properties").and_then(Value::as_object);
        let is_allowed_field = |name: &String| matches!(name.as_str(), "name" | "generateName");
        let fields_allowed = fields.is_none_or(|fields| fields.keys().all(is_allowed_field));
        let is_allowed_keyword =
            |keyword: &String| matches!(keyword.as_str(), "type" | "properties" | "default");
        if !fields_allowed || !metadata.keys().all(is_allowed_keyword) {
            let detail = "must not specify anything other than name and generateName, but metadata is implicitly specified";
            let path = format!("{path}.properties[metadata]");
            errors.push(FieldError::forbidden(path, detail));
        }
    }
}

/// Returns true for the `anyOf` pattern that describes an int-or-string value to older clients.
fn is_int_or_string(any_of: &Value) -> bool {
    *any_of == json!([{"type": "integer"}, {"type": "string"}])
}

/// Checks a schema node's `pattern` and its subschemas under `allOf`, `anyOf`, `oneOf` and `not`.
fn check_value_validations(schema: &Value, path: &str, errors: &mut Errors) {
    let expression = text(schema, "pattern");
    if let Err(detail) = pattern::compile(expression) {
        let detail = format!("must be a valid regular expression, but isn't: {detail}");
        let path = format!("{path}.pattern");
        errors.push(FieldError::invalid(path, expression, detail));
    }
    let skips_any = is_int_or_string(&schema["anyOf"]);
    let skips_first = is_int_or_string(&schema["allOf"][0]["anyOf"]);
    for (junctor_path, junctor) in junctors(schema, path) {
        let keyword = &junctor_path[path.len() + 1..];
        if skips_any && keyword.starts_with("anyOf") {
            continue;
        }
        check_nested(
            junctor,
            skips_first && keyword == "allOf[0]",
            &junctor_path,
            errors,
        );
    }
}

/// Checks a subschema inside `allOf`, `anyOf`, `oneOf` or `not`. Such a subschema may constrain values, but must not
/// set keywords such as `type` or `default`.
fn check_nested(schema: &Value, int_or_string: bool, path: &str, errors: &mut Errors) {
    if !int_or_string {
        check_value_validations(schema, path, errors);
    }
    let forbidden = |keyword: &str, required_state: &str| {
        let detail = format!("must be {required_state} to be structural");
        FieldError::forbidden(format!("{path}.{keyword}"), detail)
    };
    for (keyword, required_state) in FORBIDDEN {
        if has_keyword(schema, keyword) {
            errors.push(forbidden(keyword, required_state));
        }
    }

    if has_keyword(schema, "additionalProperties") {
        errors.push(forbidden("additionalProperties", "undefined"));
    }
    if !items(&schema["x-kubernetes-validations"]).is_empty() {
        errors.push(forbidden("x-kubernetes-validations", "empty"));
    }
    if schema["items"].is_object() {
        check_nested(&schema["items"], false, &format!("{path}.items"), errors);
    }

    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.properties[{name}]");
        if name == "metadata" {
            let detail = "must not be specified in a nested context";
            errors.push(FieldError::forbidden(path.clone(), detail));
        }
        check_nested(property, false, &path, errors);
    }
}

/// Checks that every property and `items` schema inside `allOf`, `anyOf`, `oneOf` or `not` is also declared in the
/// enclosing `schema`.
fn check_completeness(
    junctor: &Value,
    schema: &Value,
    path: &str,
    junctor_path: &str,
    errors: &mut Errors,
) {
    if schema.is_null() {
        let detail = format!("because it is defined in {junctor_path}");
        return errors.push(FieldError::required(path, detail));
    }
    for (junctor_path, inner) in junctors(junctor, junctor_path) {
        check_completeness(inner, schema, path, &junctor_path, errors);
    }

    if junctor["items"].is_object() {
        let path = format!("{path}.items");
        let junctor_path = format!("{junctor_path}.items");
        check_completeness(
            &junctor["items"],
            &schema["items"],
            &path,
            &junctor_path,
            errors,
        );
    }

    for (name, property) in junctor["properties"].as_object().into_iter().flatten() {
        let property_path = |path: &str| format!("{path}.properties[{name}]");
        let declared = &schema["properties"][name];
        check_completeness(
            property,
            declared,
            &property_path(path),
            &property_path(junctor_path),
            errors,
        );
    }
}
