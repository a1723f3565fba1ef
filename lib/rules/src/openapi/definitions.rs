//! OpenAPI v2 definitions of all built-in types, with the extensions that patching and `kubectl explain` need.

use serde_json::{Map, Value, json};
use trireme_model::kinds::{Kind, Kinds};
use trireme_model::schema::tree::{Container, Field, Merge, Rule, Shape, Type, tree};

pub const V2_PREFIX: &str = "#/definitions/";
const V3_PREFIX: &str = "#/components/schemas/";
const OLD_VERSION: &str = ".v1beta1.";
const SCHEMA_VALUE: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSON";
const SCHEMA_OR_ARRAY: &str =
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOrArray";
const SCHEMA_OR_BOOL: &str =
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOrBool";
const SCHEMA_OR_STRINGS: &str =
    "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaPropsOrStringArray";
pub const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";

/// Returns the definitions of all built-in types, by name.
pub fn definitions() -> Map<String, Value> {
    let kinds = &Kinds::built_in();
    let mut definitions = upstream_definitions();
    for (name, schema) in [
        (
            "io.k8s.apimachinery.pkg.api.resource.Quantity",
            json!({"type": "string"}),
        ),
        (
            "io.k8s.apimachinery.pkg.util.intstr.IntOrString",
            json!({"type": "string", "format": "int-or-string"}),
        ),
        // These JSON Schema types are unions of several JSON types, so their definitions declare no `type`.
        (SCHEMA_VALUE, json!({})),
        (SCHEMA_OR_ARRAY, json!({})),
        (SCHEMA_OR_BOOL, json!({})),
        (SCHEMA_OR_STRINGS, json!({})),
    ] {
        let description = definitions
            .get(name)
            .map(|old| old["description"].clone())
            .unwrap_or_default();
        let mut schema = schema;
        schema["description"] = description;
        definitions.insert(name.to_owned(), schema);
    }

    for api_type in &tree().types {
        if !api_type.description.is_empty() {
            definitions.insert(api_type.name.to_owned(), from_type_table(kinds, api_type));
        } else if !definitions.contains_key(api_type.name)
            && let Some(current) = definitions.get(&api_type.name.replace(OLD_VERSION, ".v1."))
        {
            let schema = inherit_descriptions(from_type_table(kinds, api_type), current);
            definitions.insert(api_type.name.to_owned(), schema);
        }
    }

    for kind in kinds.all() {
        definitions.insert(kind.list_openapi_name(), list_of(kind));
    }
    for (name, schema) in &mut definitions {
        extend(kinds, name, schema);
    }
    inherit_type_descriptions(&mut definitions);
    definitions
}

/// If a field has no upstream description, copies the description of the field's type.
fn inherit_type_descriptions(definitions: &mut Map<String, Value>) {
    let types: Map<String, Value> = definitions
        .iter()
        .map(|(name, schema)| (format!("{V2_PREFIX}{name}"), schema["description"].clone()))
        .collect();
    let schemas = definitions.values_mut();
    let properties = schemas.filter_map(|schema| schema.get_mut("properties")?.as_object_mut());
    for property in properties.flat_map(Map::values_mut) {
        let type_description = property["$ref"].as_str().and_then(|name| types.get(name));
        if let Some(text) = type_description.cloned()
            && property["description"].is_null()
        {
            property["description"] = text;
        }
    }
}

/// Copies the descriptions of the v1 type (`current`) to the schema of an older API version, for which Kubernetes
/// provides no descriptions.
fn inherit_descriptions(mut schema: Value, current: &Value) -> Value {
    schema["description"] = current["description"].clone();
    for (name, property) in schema["properties"].as_object_mut().into_iter().flatten() {
        if let Some(text) = current["properties"][name]["description"].as_str() {
            property["description"] = text.into();
        }
    }
    schema
}

/// Builds the OpenAPI definition of a built-in API type from its entry in the type table, which lists the fields of
/// every built-in type.
fn from_type_table(kinds: &Kinds, api_type: &Type) -> Value {
    let mut properties = Map::new();
    let is_object = kinds
        .all()
        .iter()
        .any(|kind| kind.openapi_name() == api_type.name);
    if is_object {
        for (name, description) in [
            (
                "apiVersion",
                "APIVersion defines the versioned schema of this representation of an object.",
            ),
            ("kind", "The kind of the object."),
        ] {
            properties.insert(
                name.to_owned(),
                json!({"type": "string", "description": description}),
            );
        }
    }

    for field in json_fields(api_type) {
        let element = schema_of(field);
        let mut schema = match field.container {
            Container::One => element,
            Container::List => json!({"type": "array", "items": element}),
            Container::Map => json!({"type": "object", "additionalProperties": element}),
        };
        let description = match field.description {
            "" => fallback_description(field.name),
            own => own,
        };
        if !description.is_empty() {
            schema["description"] = description.into();
        }
        properties.insert(field.name.to_owned(), schema);
    }

    let mut schema =
        json!({"description": api_type.description, "type": "object", "properties": properties});
    let required: Vec<&str> = api_type
        .fields
        .iter()
        .filter(|field| field.required)
        .map(|field| field.name)
        .collect();
    if !required.is_empty() {
        schema["required"] = required.into();
    }
    schema
}

/// Returns a generic OpenAPI description for a field that has none. Covers the standard object fields and the fields
/// that exist only in removed API versions.
fn fallback_description(field: &str) -> &'static str {
    match field {
        "metadata" => "Standard object's metadata.",
        "spec" => "The desired state of the object.",
        "status" => "The observed state of the object.",
        "backend" => "The default backend for requests that match no rule.",
        "serviceName" => "The name of the referenced Service.",
        "servicePort" => "The port of the referenced Service, by number or name.",
        _ => "",
    }
}

/// Returns the fields of a type as they appear in JSON, with inlined structs flattened.
fn json_fields(api_type: &Type) -> Vec<&Field> {
    let fields = api_type.fields.iter().flat_map(|field| match field.shape {
        Shape::Struct(index) if field.inline => json_fields(&tree().types[index]),
        _ => vec![field],
    });
    fields.collect()
}

/// Returns the OpenAPI schema of a field's value. If the field is a list or map, returns the schema of one element.
fn schema_of(field: &Field) -> Value {
    match field.shape {
        Shape::Struct(index) | Shape::Or(index, _) => {
            json!({"$ref": format!("{V2_PREFIX}{}", tree().types[index].name)})
        }
        Shape::Bool => json!({"type": "boolean"}),
        Shape::Int32 => json!({"type": "integer", "format": "int32"}),
        Shape::Int64 => match field.rule {
            Rule::Unsigned32 => {
                json!({"type": "integer", "format": "int64", "minimum": 0, "maximum": u32::MAX})
            }
            _ => json!({"type": "integer", "format": "int64"}),
        },
        Shape::Double => json!({"type": "number", "format": "double"}),
        Shape::IntOrString => json!({"x-kubernetes-int-or-string": true}),
        Shape::Raw => json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
        Shape::Bytes => json!({"type": "string", "format": "byte"}),
        Shape::Time | Shape::MicroTime => json!({"type": "string", "format": "date-time"}),
        Shape::Strings => json!({"type": "array", "items": {"type": "string"}}),
        Shape::Fields => json!({"type": "object"}),
        Shape::String | Shape::Quantity => match &field.rule {
            Rule::OneOf(allowed) => json!({"type": "string", "enum": allowed}),
            _ => json!({"type": "string"}),
        },
    }
}

/// Removes `type` from the OpenAPI v2 definition of each field that also accepts a legacy syntax. Old clients validate
/// against these definitions and would otherwise reject the legacy syntax.
pub fn untype_legacy_fields(definitions: &mut Map<String, Value>) {
    for api_type in &tree().types {
        for field in api_type.fields.iter().filter(|field| field.loose) {
            if let Some(schema) = definitions
                .get_mut(api_type.name)
                .and_then(|schema| schema["properties"].get_mut(field.name))
            {
                *schema = json!({"description": field.description, "x-kubernetes-preserve-unknown-fields": true});
            }
        }
    }
}

/// Returns the upstream descriptions, types and required fields, which `build.rs` extracts from k8s-openapi.
fn upstream_definitions() -> Map<String, Value> {
    serde_json::from_str(include_str!(concat!(env!("OUT_DIR"), "/definitions.json")))
        .expect("build.rs writes JSON")
}

pub fn list_of(kind: &Kind) -> Value {
    let text = |description: &str| json!({"type": "string", "description": description});
    json!({
        "description": format!("{} is a list of {} objects.", kind.list_kind(), kind.kind()),
        "type": "object",
        "required": ["items"],
        "properties": {
            "apiVersion": text("APIVersion defines the versioned schema of this representation of an object."),
            "kind": text("Kind is a string value representing the REST resource this object represents."),
            "metadata": {"$ref": format!("{V2_PREFIX}{META}ListMeta"), "description": "Standard list metadata."},
            "items": {
                "description": format!("List of {} objects.", kind.kind()),
                "type": "array",
                "items": {"$ref": format!("{V2_PREFIX}{}", kind.openapi_name())},
            },
        },
    })
}

/// Returns the group, version and kind triples of a definition, if it is a top-level object type.
fn group_version_kinds(kinds: &Kinds, name: &str) -> Vec<(String, String, String)> {
    let owned = |group: &str, version: &str, kind: &str| {
        vec![(group.to_owned(), version.to_owned(), kind.to_owned())]
    };
    for kind in kinds.all() {
        if kind.openapi_name() == name {
            return owned(kind.group(), kind.version(), kind.kind());
        }
        if kind.list_openapi_name() == name {
            return owned(kind.group(), kind.version(), &kind.list_kind());
        }
    }

    match name {
        "io.k8s.api.autoscaling.v1.Scale" => owned("autoscaling", "v1", "Scale"),
        "io.k8s.api.policy.v1.Eviction" => owned("policy", "v1", "Eviction"),
        "io.k8s.api.authentication.v1.TokenRequest" => {
            owned("authentication.k8s.io", "v1", "TokenRequest")
        }
        "io.k8s.apimachinery.pkg.apis.meta.v1.Status" => owned("", "v1", "Status"),
        "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions" => kinds
            .groups()
            .into_iter()
            .map(|(group, version)| {
                (
                    group.to_owned(),
                    version.to_owned(),
                    "DeleteOptions".to_owned(),
                )
            })
            .collect(),
        _ => Vec::new(),
    }
}

fn extend(kinds: &Kinds, name: &str, schema: &mut Value) {
    let identities = group_version_kinds(kinds, name);
    if !identities.is_empty() {
        schema["x-kubernetes-group-version-kind"] = identities
            .iter()
            .map(|(group, version, kind)| json!({"group": group, "version": version, "kind": kind}))
            .collect();
        // k8s-openapi marks `metadata` as required, but the API does not require it.
        make_optional(schema, "metadata");
    }

    let Some(index) = tree().index(name) else {
        return;
    };
    // k8s-openapi requires `name` in a `LocalObjectReference`, but Kubernetes does not.
    let reference = tree().index("io.k8s.api.core.v1.LocalObjectReference");
    let inlines_reference =
        |field: &Field| field.inline && Some(field.shape) == reference.map(Shape::Struct);
    if reference == Some(index) || tree().types[index].fields.iter().any(inlines_reference) {
        make_optional(schema, "name");
    }

    // Publish the default of `protocol`, which is a list key for ports. Clients that merge lists locally need the
    // default value of each list key.
    if matches!(
        name,
        "io.k8s.api.core.v1.ContainerPort" | "io.k8s.api.core.v1.ServicePort"
    ) {
        schema["properties"]["protocol"]["default"] = "TCP".into();
    }

    if tree().types[index].atomic {
        schema["x-kubernetes-map-type"] = "atomic".into();
    }
    for (property, schema) in schema
        .get_mut("properties")
        .and_then(Value::as_object_mut)
        .into_iter()
        .flatten()
    {
        if let Some(field) = tree().field(index, property) {
            extend_field(field, schema);
        }
    }
}

fn make_optional(schema: &mut Value, name: &str) {
    if let Some(required) = schema.get_mut("required").and_then(Value::as_array_mut) {
        required.retain(|field| field != name);
        if required.is_empty() {
            schema.as_object_mut().map(|map| map.remove("required"));
        }
    }
}

fn extend_field(field: &Field, schema: &mut Value) {
    match (field.container, field.merge) {
        (Container::List, Merge::ByKeys) => {
            schema["x-kubernetes-list-type"] = "map".into();
            schema["x-kubernetes-list-map-keys"] = field.keys.as_slice().into();
        }
        (Container::List, Merge::Set) => schema["x-kubernetes-list-type"] = "set".into(),
        (Container::List, _) => schema["x-kubernetes-list-type"] = "atomic".into(),
        (Container::Map, Merge::Atomic) => schema["x-kubernetes-map-type"] = "atomic".into(),
        _ => {}
    }
    if !field.patch_strategy.is_empty() {
        schema["x-kubernetes-patch-strategy"] = field.patch_strategy.into();
    }
    if !field.patch_merge_key.is_empty() {
        schema["x-kubernetes-patch-merge-key"] = field.patch_merge_key.into();
    }
}

/// Converts a definition to OpenAPI v3 and appends the names that it references to `pending`.
pub fn to_v3(name: &str, definition: &Value, pending: &mut Vec<String>) -> Value {
    let described = |schema: Value| {
        let mut schema = schema;
        schema["description"] = definition["description"].clone();
        schema
    };
    match name {
        "io.k8s.apimachinery.pkg.api.resource.Quantity" => {
            described(json!({"oneOf": [{"type": "string"}, {"type": "number"}]}))
        }
        "io.k8s.apimachinery.pkg.util.intstr.IntOrString" => described(
            json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]}),
        ),
        _ => {
            let mut schema = convert(definition, pending);
            super::enums::add_values(name, &mut schema);
            schema
        }
    }
}

fn convert(value: &Value, pending: &mut Vec<String>) -> Value {
    match value {
        Value::Object(map) => {
            let mut converted = Map::new();
            for (key, value) in map {
                match (key.as_str(), value) {
                    ("$ref", Value::String(target)) => {
                        let target = target.strip_prefix(V2_PREFIX).unwrap_or(target);
                        pending.push(target.to_owned());
                        let reference = json!({"$ref": format!("{V3_PREFIX}{target}")});
                        // OpenAPI v3 ignores siblings of `$ref`, so a reference with siblings is wrapped in `allOf`.
                        if map.len() == 1 {
                            return reference;
                        }
                        converted.insert("allOf".to_owned(), json!([reference]));
                    }
                    _ => {
                        converted.insert(key.clone(), convert(value, pending));
                    }
                }
            }
            Value::Object(converted)
        }
        Value::Array(list) => list.iter().map(|value| convert(value, pending)).collect(),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_have_upstream_descriptions() {
        let described = upstream_definitions();
        for api_type in tree()
            .types
            .iter()
            .filter(|api_type| api_type.name.starts_with("io.k8s."))
        {
            // Protobuf-only types have no JSON definition.
            if let Some(schema) = described.get(api_type.name) {
                assert!(schema["description"].is_string(), "{}", api_type.name);
            }
        }
        let container = &described["io.k8s.api.core.v1.Container"];
        assert_eq!(container["required"], json!(["name"]));
        let resources = &container["properties"]["resources"];
        assert_eq!(
            resources["$ref"],
            "#/definitions/io.k8s.api.core.v1.ResourceRequirements"
        );
        assert!(resources["description"].is_string());
        assert!(described.contains_key("io.k8s.apimachinery.pkg.apis.meta.v1.Patch"));
    }
}
