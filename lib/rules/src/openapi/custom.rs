//! OpenAPI definitions for custom resources, derived from their CRD schemas.
//!
//! OpenAPI v2 cannot express every schema feature, and kubectl validates strictly against the published v2 schema.
//! Types that allow unknown fields or null are therefore left unconstrained in v2.

use serde_json::{Map, Value, json};
use trireme_model::kinds::Kind;

use super::definitions::{META, V2_PREFIX, list_of};
use super::operations::SpecVersion;
use crate::defaulting::child;

const PRESERVE_UNKNOWN_FIELDS: &str = "x-kubernetes-preserve-unknown-fields";

/// Returns the OpenAPI definitions of a custom kind and its list type, keyed by definition name. Their `$ref` values
/// always use the OpenAPI v2 syntax.
pub fn definitions(kind: &Kind, spec_version: SpecVersion) -> Map<String, Value> {
    let mut object = object(kind, spec_version);
    let mut list = list_of(kind);
    for (schema, name) in [(&mut object, kind.kind()), (&mut list, &*kind.list_kind())] {
        schema["x-kubernetes-group-version-kind"] =
            json!([{"group": kind.group(), "version": kind.version(), "kind": name}]);
        let fields = kind.selectable_fields().into_iter().flatten();
        let selectable: Vec<Value> = fields
            .filter(|field| !field.starts_with("metadata."))
            .map(|field| json!({ "fieldPath": field }))
            .collect();
        if spec_version == SpecVersion::V3 && !selectable.is_empty() {
            schema["x-kubernetes-selectable-fields"] = selectable.into();
        }
    }
    Map::from_iter([
        (kind.openapi_name(), object),
        (kind.list_openapi_name(), list),
    ])
}

fn object(kind: &Kind, spec_version: SpecVersion) -> Value {
    let mut schema = kind.crd_schema().unwrap_or_default();
    if !schema.is_object()
        || spec_version == SpecVersion::V2 && schema[PRESERVE_UNKNOWN_FIELDS] == true
    {
        return json!({"type": "object"});
    }
    if spec_version == SpecVersion::V2 {
        simplify(&mut schema);
    }
    expand_embedded_resources(&mut schema, spec_version);
    add_standard_properties(&mut schema);
    schema
}

/// Adds the `apiVersion`, `kind` and `metadata` properties.
fn add_standard_properties(schema: &mut Value) {
    let properties = child(schema, "properties");
    for (name, description) in [
        (
            "apiVersion",
            "APIVersion defines the versioned schema of this representation of an object.",
        ),
        ("kind", "The kind of the object."),
    ] {
        let field = json!({"type": "string", "description": description});
        properties.insert(name.to_owned(), field);
    }
    let metadata = json!({"$ref": format!("{V2_PREFIX}{META}ObjectMeta"),
        "description": "Standard object's metadata."});
    properties.insert("metadata".to_owned(), metadata);
}

/// Calls `visit` on each direct subschema: properties, items and additional properties.
fn for_each_subschema(schema: &mut Value, visit: &mut dyn FnMut(&mut Value)) {
    let Some(map) = schema.as_object_mut() else {
        return;
    };
    if let Some(Value::Object(properties)) = map.get_mut("properties") {
        properties.values_mut().for_each(&mut *visit);
    }
    for field in ["items", "additionalProperties"] {
        if let Some(inner) = map.get_mut(field).filter(|inner| inner.is_object()) {
            visit(inner);
        }
    }
}

/// Adds the standard object fields to embedded resources and makes `apiVersion` and `kind` required.
fn expand_embedded_resources(schema: &mut Value, spec_version: SpecVersion) {
    for_each_subschema(schema, &mut |inner| {
        expand_embedded_resources(inner, spec_version)
    });
    let preserves_unknown =
        spec_version == SpecVersion::V2 && schema[PRESERVE_UNKNOWN_FIELDS] == true;
    if schema["x-kubernetes-embedded-resource"] != true || preserves_unknown {
        return;
    }
    add_standard_properties(schema);
    let mut required = schema["required"].as_array().cloned().unwrap_or_default();
    for name in ["kind", "apiVersion"] {
        if !required.iter().any(|existing| existing == name) {
            required.push(name.into());
        }
    }
    schema["required"] = required.into();
}

/// Removes the schema features that OpenAPI v2 does not support.
fn simplify(schema: &mut Value) {
    let Some(map) = schema.as_object_mut() else {
        return;
    };
    for junctor in ["allOf", "anyOf", "oneOf", "not"] {
        map.remove(junctor);
    }

    let nullable = map.remove("nullable") == Some(Value::Bool(true));
    let preserves_unknown = map.get(PRESERVE_UNKNOWN_FIELDS) == Some(&Value::Bool(true));
    if nullable || preserves_unknown {
        map.remove("items");
        map.remove("properties");
    }

    let kind = map.get("type").and_then(Value::as_str);
    let bare = kind == Some("array") && !map.contains_key("items");
    if nullable || bare || preserves_unknown && kind == Some("object") {
        map.remove("type");
    }

    let may_be_null = |schema: &Value| schema["nullable"] == true;
    let properties = map.get("properties").and_then(Value::as_object);
    let optional: Vec<String> = properties
        .into_iter()
        .flatten()
        .filter(|(_, field)| may_be_null(field))
        .map(|(name, _)| name.clone())
        .collect();
    let all = map.get("additionalProperties").is_some_and(may_be_null);
    if let Some(Value::Array(required)) = map.get_mut("required") {
        required.retain(|name| !all && !optional.iter().any(|existing| name == existing));
        if required.is_empty() {
            map.remove("required");
        }
    }
    for_each_subschema(schema, &mut simplify);
}

#[cfg(test)]
mod tests {
    use trireme_model::kinds::custom::ParsedCrd;

    use super::*;

    fn kind(schema: Value) -> Kind {
        let definition = json!({"metadata": {"name": "tabs.example.com"}, "spec": {"group": "example.com",
            "scope": "Cluster", "names": {"plural": "tabs", "kind": "Tab"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema},
                "selectableFields": [{"jsonPath": ".spec.size"}]}]}});
        ParsedCrd::read(&definition).unwrap().kinds().remove(0)
    }

    #[test]
    fn v2_omits_unsupported_schema_features() {
        let template = json!({"type": "object", "x-kubernetes-embedded-resource": true, PRESERVE_UNKNOWN_FIELDS: true});
        let spec = json!({"type": "object", "required": ["size", "none"], "properties": {
            "size": {"type": "integer", "minimum": 1, "anyOf": [{"maximum": 5}, {"minimum": 9}]},
            "none": {"type": "string", "nullable": true}, "template": template}});
        let kind = kind(json!({"type": "object", "properties": {"spec": spec}}));
        let newer = definitions(&kind, SpecVersion::V3);
        let object = &newer["com.example.v1.Tab"];
        assert_eq!(
            object["x-kubernetes-selectable-fields"],
            json!([{"fieldPath": "spec.size"}])
        );
        assert_eq!(
            object["x-kubernetes-group-version-kind"],
            json!([{"group": "example.com", "version": "v1", "kind": "Tab"}])
        );

        let fields = &object["properties"]["spec"]["properties"];
        assert_eq!(fields["size"]["anyOf"][0]["maximum"], 5);
        assert_eq!(
            fields["template"]["required"],
            json!(["kind", "apiVersion"])
        );

        let older = definitions(&kind, SpecVersion::V2);
        let spec = &older["com.example.v1.Tab"]["properties"]["spec"];
        assert_eq!(spec["required"], json!(["size"]));
        assert_eq!(
            spec["properties"]["size"],
            json!({"type": "integer", "minimum": 1})
        );
        assert_eq!(spec["properties"]["none"], json!({}));
        assert_eq!(
            spec["properties"]["template"],
            json!({"x-kubernetes-embedded-resource": true, PRESERVE_UNKNOWN_FIELDS: true})
        );
        assert_eq!(
            older["com.example.v1.TabList"]["required"],
            json!(["items"])
        );
    }

    #[test]
    fn schemaless_kind_is_a_plain_object_in_v2() {
        let kind = kind(json!({"type": "object", PRESERVE_UNKNOWN_FIELDS: true}));
        let older = definitions(&kind, SpecVersion::V2);
        assert!(older["com.example.v1.Tab"].get("properties").is_none());
        let newer = definitions(&kind, SpecVersion::V3);
        assert!(newer["com.example.v1.Tab"]["properties"]["metadata"].is_object());
    }
}
