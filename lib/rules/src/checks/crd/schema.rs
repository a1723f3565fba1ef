//! Validation of the OpenAPI schema of a CRD version.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};

use super::{defaults, rules, structure};

const TYPES: [&str; 6] = ["array", "boolean", "integer", "number", "object", "string"];

/// The keywords that are allowed at the root of a CRD schema when the status subresource is enabled. Each is paired
/// with the name that Kubernetes' error message uses for it.
const ALLOWED_AT_ROOT: [(&str, &str); 22] = [
    ("description", "Description"),
    ("type", "Type"),
    ("format", "Format"),
    ("title", "Title"),
    ("maximum", "Maximum"),
    ("exclusiveMaximum", "ExclusiveMaximum"),
    ("minimum", "Minimum"),
    ("exclusiveMinimum", "ExclusiveMinimum"),
    ("maxLength", "MaxLength"),
    ("minLength", "MinLength"),
    ("pattern", "Pattern"),
    ("maxItems", "MaxItems"),
    ("minItems", "MinItems"),
    ("uniqueItems", "UniqueItems"),
    ("multipleOf", "MultipleOf"),
    ("required", "Required"),
    ("items", "Items"),
    ("properties", "Properties"),
    ("externalDocs", "ExternalDocs"),
    ("example", "Example"),
    (
        "x-kubernetes-preserve-unknown-fields",
        "XPreserveUnknownFields",
    ),
    ("x-kubernetes-validations", "XValidations"),
];

/// OpenAPI keywords that structural schemas do not support.
const UNSUPPORTED: [&str; 6] = [
    "id",
    "additionalItems",
    "patternProperties",
    "definitions",
    "dependencies",
    "$ref",
];

/// Validates the OpenAPI schema of a CRD version. `status` is true if the version has a status subresource.
pub fn check(schema: &Value, path: &str, status: bool, errors: &mut Errors) {
    let Some(map) = schema.as_object() else {
        return;
    };
    let before = errors.len();
    if status {
        root(map, path, errors);
    }
    if schema["nullable"] == true {
        let detail = "nullable cannot be true at the root";
        errors.push(FieldError::forbidden(format!("{path}.nullable"), detail));
    }
    let mut found = Errors::new();
    structure::check(schema, path, &mut found);
    if found.is_empty() {
        defaults::check(schema, path, &mut found);
    }
    let is_structural = found.is_empty();
    errors.append(&mut found);
    check_keywords(schema, path, None, errors);
    // Compile CEL rules only if the schema is otherwise valid.
    if is_structural && errors.len() == before {
        rules::check(schema, path, errors);
    }
}

fn root(map: &Map<String, Value>, path: &str, errors: &mut Errors) {
    let kind = map.get("type").and_then(Value::as_str).unwrap_or("");
    if !kind.is_empty() && kind != "object" {
        let detail = "only \"object\" is allowed as the type at the root of the schema if the status subresource is enabled";
        let error = FieldError::invalid(format!("{path}.type"), kind, detail);
        return errors.push(error);
    }
    let allowed = |name: &String| ALLOWED_AT_ROOT.iter().any(|(allowed, _)| allowed == name);
    if !map.keys().all(allowed) {
        let names: Vec<&str> = ALLOWED_AT_ROOT.iter().map(|(_, name)| *name).collect();
        let detail = format!(
            "only [{}] fields are allowed at the root of the schema if the status subresource is enabled",
            names.join(" ")
        );
        let mut error = FieldError::invalid(path, Value::Null, detail);
        error.value_omitted = true;
        errors.push(error);
    }
}

/// Returns the direct subschemas of a schema, with their paths.
pub fn subschemas<'a>(schema: &'a Value, path: &str) -> Vec<(String, &'a Value)> {
    let mut found = Vec::new();
    for field in ["properties", "patternProperties", "definitions"] {
        for (name, inner) in schema[field].as_object().into_iter().flatten() {
            found.push((format!("{path}.{field}[{name}]"), inner));
        }
    }
    for field in ["items", "additionalProperties", "not"] {
        if schema[field].is_object() {
            found.push((format!("{path}.{field}"), &schema[field]));
        }
    }
    for field in ["allOf", "anyOf", "oneOf"] {
        for (index, inner) in items(&schema[field]).iter().enumerate() {
            found.push((format!("{path}.{field}[{index}]"), inner));
        }
    }
    found
}

/// Calls `visit` on a schema and on all its subschemas.
pub fn for_each_schema(schema: &Value, visit: &mut dyn FnMut(&Value)) {
    visit(schema);
    for (_, inner) in subschemas(schema, "") {
        for_each_schema(inner, visit);
    }
}

/// Validates the keywords of a CRD schema node and its descendants. If the node is inside the top-level `apiVersion`,
/// `kind` or `metadata` field, `meta` is the name of that field.
fn check_keywords(schema: &Value, path: &str, meta: Option<&str>, errors: &mut Errors) {
    let keyword_path = |field: &str| format!("{path}.{field}");
    let kind = text(schema, "type");
    if kind == "null" {
        let detail = "type cannot be set to null, use nullable as an alternative";
        errors.push(FieldError::forbidden(keyword_path("type"), detail));
    } else if !kind.is_empty() && !TYPES.contains(&kind) {
        errors.push(FieldError::not_supported(
            keyword_path("type"),
            kind,
            &TYPES,
        ));
    }

    for keyword in UNSUPPORTED {
        if !schema[keyword].is_null() {
            let detail = format!("{keyword} is not supported");
            errors.push(FieldError::forbidden(keyword_path(keyword), detail));
        }
    }

    if let Some(meta) = meta
        && !schema["default"].is_null()
    {
        let detail = format!("must not be set in top-level {meta}");
        errors.push(FieldError::forbidden(keyword_path("default"), detail));
    }

    if schema["items"].is_array() {
        let detail = "items must be a schema object and not an array";
        errors.push(FieldError::forbidden(keyword_path("items"), detail));
    }
    if meta.is_some() && schema["x-kubernetes-embedded-resource"] == true {
        let detail = "must not be used inside of resource meta";
        let error = FieldError::forbidden(keyword_path("x-kubernetes-embedded-resource"), detail);
        errors.push(error);
    }

    if schema["uniqueItems"] == true {
        let detail =
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.push(FieldError::forbidden(keyword_path("uniqueItems"), detail));
    }

    let fields = schema["properties"]
        .as_object()
        .is_some_and(|properties| !properties.is_empty());
    let additional = &schema["additionalProperties"];
    if fields && (additional.is_object() || *additional == false) {
        let detail = "additionalProperties and properties are mutual exclusive";
        errors.push(FieldError::forbidden(
            keyword_path("additionalProperties"),
            detail,
        ));
    }

    if schema["x-kubernetes-preserve-unknown-fields"] == false {
        let detail = "must be true or undefined";
        let path = keyword_path("x-kubernetes-preserve-unknown-fields");
        errors.push(FieldError::invalid(path, false, detail));
    }

    check_topology(schema, path, errors);
    rules::check_rule_fields(schema, path, errors);
    let root = !path.contains(".openAPIV3Schema.");
    for (path, inner) in subschemas(schema, path) {
        let meta_fields = ["apiVersion", "kind", "metadata"];
        let found = meta_fields
            .into_iter()
            .find(|name| path.ends_with(&format!(".properties[{name}]")));
        check_keywords(inner, &path, meta.or(found.filter(|_| root)), errors);
    }
}

/// Validates the `x-kubernetes-list-type`, `x-kubernetes-list-map-keys` and `x-kubernetes-map-type` extensions of a
/// schema node.
fn check_topology(schema: &Value, path: &str, errors: &mut Errors) {
    let keyword_path = |field: &str| format!("{path}.{field}");
    let kind = text(schema, "type");
    for (keyword, expected, allowed) in [
        (
            "x-kubernetes-map-type",
            "object",
            &["atomic", "granular"][..],
        ),
        (
            "x-kubernetes-list-type",
            "array",
            &["atomic", "set", "map"][..],
        ),
    ] {
        let Some(actual) = schema[keyword].as_str() else {
            continue;
        };
        let detail = format!("must be {expected} if {keyword} is specified");
        if kind.is_empty() {
            errors.push(FieldError::required(keyword_path("type"), detail));
        } else if kind != expected {
            errors.push(FieldError::invalid(keyword_path("type"), kind, detail));
        }
        if !allowed.contains(&actual) {
            errors.push(FieldError::not_supported(
                keyword_path(keyword),
                actual,
                allowed,
            ));
        }
    }

    let keys = items(&schema["x-kubernetes-list-map-keys"]);
    let list = text(schema, "x-kubernetes-list-type");
    let item_schema = &schema["items"];
    if !keys.is_empty() && list != "map" {
        let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
        let path = keyword_path("x-kubernetes-list-type");
        errors.push(match list {
            "" => FieldError::required(path, detail),
            _ => FieldError::invalid(path, list, detail),
        });
    }

    if matches!(list, "set" | "map") && item_schema["nullable"] == true {
        let detail = format!("cannot be nullable when x-kubernetes-list-type is {list}");
        errors.push(FieldError::forbidden(
            keyword_path("items.nullable"),
            detail,
        ));
    }

    match list {
        "set" => set(item_schema, path, errors),
        "map" => list_map(keys, item_schema, path, errors),
        _ => {}
    }
}

/// Checks that the items of a list with `x-kubernetes-list-type: set` are scalars, atomic lists or atomic maps.
fn set(item_schema: &Value, path: &str, errors: &mut Errors) {
    let (keyword, atomic) = match text(item_schema, "type") {
        "array" => (
            "x-kubernetes-list-type",
            matches!(text(item_schema, "x-kubernetes-list-type"), "" | "atomic"),
        ),
        "object" => (
            "x-kubernetes-map-type",
            text(item_schema, "x-kubernetes-map-type") == "atomic",
        ),
        _ => return,
    };
    if !atomic {
        let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
        let actual = item_schema[keyword].clone();
        errors.push(FieldError::invalid(
            format!("{path}.items.{keyword}"),
            actual,
            detail,
        ));
    }
}

fn list_map(keys: &[Value], item_schema: &Value, path: &str, errors: &mut Errors) {
    let keyword_path = |field: &str| format!("{path}.{field}");
    let keys_path = keyword_path("x-kubernetes-list-map-keys");
    if keys.is_empty() {
        let detail = "must not be empty if x-kubernetes-list-type is map";
        errors.push(FieldError::required(keys_path.clone(), detail));
    }

    if item_schema.is_null() {
        let detail = "must have a schema if x-kubernetes-list-type is map";
        return errors.push(FieldError::required(keyword_path("items"), detail));
    }
    let kind = text(item_schema, "type");
    if kind != "object" {
        let detail = "must be object if parent array's x-kubernetes-list-type is map";
        return errors.push(FieldError::invalid(
            keyword_path("items.type"),
            kind,
            detail,
        ));
    }

    let required: BTreeSet<_> = items(&item_schema["required"])
        .iter()
        .map(Value::as_str)
        .collect();
    let mut seen = BTreeSet::new();
    let mut reported = BTreeSet::new();
    for key in keys {
        let name = key.as_str().unwrap_or("");
        let property = &item_schema["properties"][name];
        let keyword_path = |field: &str| format!("{path}.items.properties[{name}].{field}");
        // Report each message only once, because every error contains a copy of the whole key list and repeated errors
        // would waste memory.
        let mut invalid = |detail: &'static str| {
            let is_new = reported.insert(detail);
            is_new.then(|| FieldError::invalid(keys_path.clone(), keys.to_vec(), detail))
        };
        if !seen.insert(name) {
            errors.extend(invalid("must not contain duplicate entries"));
        }

        if property.is_null() {
            errors.extend(invalid("entries must all be names of item properties"));
            continue;
        }
        if matches!(text(property, "type"), "array" | "object") {
            let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.push(FieldError::invalid(keyword_path("type"), kind, detail));
        }

        if !required.contains(&key.as_str()) && property["default"].is_null() {
            let detail = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.push(FieldError::required(keyword_path("default"), detail));
        }
        if property["nullable"] == true {
            let detail = "this property is in x-kubernetes-list-map-keys, so it cannot be nullable";
            errors.push(FieldError::forbidden(keyword_path("nullable"), detail));
        }
    }
}
