//! Structural schemas: one that says of every value which type it has, apart from what is asked of it beyond that.

use serde_json::{Value, json};

use super::schema::within;
use crate::pattern;
use crate::status::FieldError;
use crate::validate::{Errors, items, text};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Root,
    Item,
    Field,
}

/// What only the schema itself may say, and no condition on it: the word, and how it has to be there.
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
    spine(schema, Level::Root, path, &mut found);
    for (place, condition) in conditions(schema, path) {
        complete(condition, schema, path, &place, &mut found);
    }
    found.sort_by_key(ToString::to_string);
    errors.append(&mut found);
}

/// The schemas that a value has to satisfy beside its own.
fn conditions<'a>(schema: &'a Value, path: &str) -> Vec<(String, &'a Value)> {
    let of = |(place, _): &(String, &Value)| {
        let word = place[path.len() + 1..].split('[').next();
        matches!(word, Some("allOf" | "anyOf" | "oneOf" | "not"))
    };
    within(schema, path).into_iter().filter(of).collect()
}

fn set(schema: &Value, word: &str) -> bool {
    match &schema[word] {
        Value::Bool(false) => word == "default",
        Value::Null => false,
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        _ => true,
    }
}

/// A schema that describes a value.
fn spine(schema: &Value, level: Level, path: &str, errors: &mut Errors) {
    let at = |field: &str| format!("{path}.{field}");
    let kind = text(schema, "type");
    let embedded = set(schema, "x-kubernetes-embedded-resource");
    let preserves = set(schema, "x-kubernetes-preserve-unknown-fields");
    let either = set(schema, "x-kubernetes-int-or-string");
    if kind == "array" && schema["items"].is_null() {
        errors.push(FieldError::required(at("items"), "must be specified"));
    }
    if schema["items"].is_object() {
        spine(&schema["items"], Level::Item, &at("items"), errors);
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let path = at(&format!("properties[{name}]"));
        spine(property, Level::Field, &path, errors);
    }
    let additional = &schema["additionalProperties"];
    if !additional.is_null() {
        if level == Level::Root {
            let why = "must not be used at the root";
            errors.push(FieldError::forbidden(at("additionalProperties"), why));
        }
        if embedded {
            let why = "must not be used if x-kubernetes-embedded-resource is set";
            errors.push(FieldError::forbidden(at("additionalProperties"), why));
        }
        if additional.is_object() {
            spine(
                additional,
                Level::Field,
                &at("additionalProperties"),
                errors,
            );
        }
    }
    for (word, is_set) in [
        ("x-kubernetes-preserve-unknown-fields", preserves),
        ("x-kubernetes-embedded-resource", embedded),
    ] {
        if either && is_set {
            let why = "must be false if x-kubernetes-int-or-string is true";
            errors.push(FieldError::invalid(at(word), true, why));
        }
    }
    values(schema, path, errors);
    if embedded && kind != "object" {
        let why = "must be object if x-kubernetes-embedded-resource is true";
        errors.push(match kind {
            "" => FieldError::required(at("type"), why),
            _ => FieldError::invalid(at("type"), kind, why),
        });
    } else if kind.is_empty() && !either && !preserves {
        let why = match level {
            Level::Root => "must not be empty at the root",
            Level::Item => "must not be empty for specified array items",
            Level::Field => "must not be empty for specified object fields",
        };
        errors.push(FieldError::required(at("type"), why));
    } else if level == Level::Root && !kind.is_empty() && kind != "object" {
        let why = "must be object at the root";
        errors.push(FieldError::invalid(at("type"), kind, why));
    }
    let fields = schema["properties"]
        .as_object()
        .is_some_and(|it| !it.is_empty());
    if embedded && !preserves && !fields {
        let why = "must not be empty if x-kubernetes-embedded-resource is true without x-kubernetes-preserve-unknown-fields";
        errors.push(FieldError::required(at("properties"), why));
    }
    if embedded || level == Level::Root {
        metadata(schema, level, path, errors);
    }
}

/// The type and metadata of an object are as everywhere.
fn metadata(schema: &Value, level: Level, path: &str, errors: &mut Errors) {
    for (name, wanted) in [
        ("kind", "string"),
        ("apiVersion", "string"),
        ("metadata", "object"),
    ] {
        let property = &schema["properties"][name];
        let kind = text(property, "type");
        if !property.is_null() && kind != wanted {
            let path = format!("{path}.properties[{name}].type");
            let why = format!("must be {wanted}");
            errors.push(FieldError::invalid(path, kind, why));
        }
    }
    if let (Level::Root, Some(metadata)) = (level, schema["properties"]["metadata"].as_object()) {
        let fields = metadata.get("properties").and_then(Value::as_object);
        let known = |name: &String| matches!(name.as_str(), "name" | "generateName");
        let fits = fields.is_none_or(|fields| fields.keys().all(known));
        let plain = |word: &String| matches!(word.as_str(), "type" | "properties" | "default");
        if !fits || !metadata.keys().all(plain) {
            let why = "must not specify anything other than name and generateName, but metadata is implicitly specified";
            let path = format!("{path}.properties[metadata]");
            errors.push(FieldError::forbidden(path, why));
        }
    }
}

/// `anyOf` an integer or a string is how older clients are told of values that are either.
fn is_either(any_of: &Value) -> bool {
    *any_of == json!([{"type": "integer"}, {"type": "string"}])
}

/// What is asked of a value beyond its type.
fn values(schema: &Value, path: &str, errors: &mut Errors) {
    let given = text(schema, "pattern");
    if let Err(why) = pattern::compile(given) {
        let why = format!("must be a valid regular expression, but isn't: {why}");
        let path = format!("{path}.pattern");
        errors.push(FieldError::invalid(path, given, why));
    }
    let skips_any = is_either(&schema["anyOf"]);
    let skips_first = is_either(&schema["allOf"][0]["anyOf"]);
    for (place, condition) in conditions(schema, path) {
        let word = &place[path.len() + 1..];
        if skips_any && word.starts_with("anyOf") {
            continue;
        }
        nested(condition, skips_first && word == "allOf[0]", &place, errors);
    }
}

/// A condition, which describes nothing itself.
fn nested(schema: &Value, either: bool, path: &str, errors: &mut Errors) {
    if !either {
        values(schema, path, errors);
    }
    let forbidden = |word: &str, how: &str| {
        let why = format!("must be {how} to be structural");
        FieldError::forbidden(format!("{path}.{word}"), why)
    };
    for (word, how) in FORBIDDEN {
        if set(schema, word) {
            errors.push(forbidden(word, how));
        }
    }
    if set(schema, "additionalProperties") {
        errors.push(forbidden("additionalProperties", "undefined"));
    }
    if !items(&schema["x-kubernetes-validations"]).is_empty() {
        errors.push(forbidden("x-kubernetes-validations", "empty"));
    }
    if schema["items"].is_object() {
        nested(&schema["items"], false, &format!("{path}.items"), errors);
    }
    for (name, property) in schema["properties"].as_object().into_iter().flatten() {
        let path = format!("{path}.properties[{name}]");
        if name == "metadata" {
            let why = "must not be specified in a nested context";
            errors.push(FieldError::forbidden(path.clone(), why));
        }
        nested(property, false, &path, errors);
    }
}

/// A condition speaks only of what the schema describes.
fn complete(condition: &Value, schema: &Value, path: &str, place: &str, errors: &mut Errors) {
    if schema.is_null() {
        let why = format!("because it is defined in {place}");
        return errors.push(FieldError::required(path, why));
    }
    for (place, inner) in conditions(condition, place) {
        complete(inner, schema, path, &place, errors);
    }
    if condition["items"].is_object() {
        let (path, place) = (format!("{path}.items"), format!("{place}.items"));
        complete(&condition["items"], &schema["items"], &path, &place, errors);
    }
    for (name, property) in condition["properties"].as_object().into_iter().flatten() {
        let below = |path: &str| format!("{path}.properties[{name}]");
        let described = &schema["properties"][name];
        complete(property, described, &below(path), &below(place), errors);
    }
}
