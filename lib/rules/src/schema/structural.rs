//! Structural schemas: the OpenAPI v3 schemas without `$ref` that CRDs define for custom resources.
//!
//! This module processes custom resources in separate passes: it prunes unknown fields, drops nulls, applies defaults
//! and validates values. The messages are the same as in Kubernetes. The schema itself is validated elsewhere, when the
//! CRD is written.

mod check;
mod constraints;
mod data;
mod ratcheting;
mod rules;

use std::collections::BTreeMap;

use serde_json::{Map, Value};

pub use check::Part;
use constraints::Constraints;
pub(crate) use data::shape;
pub(crate) use rules::{Rule, field_path};

use trireme_model::complexity::encoded_bytes;

/// Maximum bytes that defaulting may add to an object: twice the largest storable object. The limit is needed because a
/// default is copied into every item of a list.
const MAX_DEFAULTED_BYTES: usize = 3 * 1024 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SchemaType {
    /// The schema specifies no type.
    Any,
    Object,
    Array,
    String,
    Integer,
    Number,
    Boolean,
    IntOrString,
}

impl SchemaType {
    fn read(map: &Map<String, Value>) -> SchemaType {
        if flag(map, "x-kubernetes-int-or-string") {
            return SchemaType::IntOrString;
        }
        match text(map, "type") {
            "object" => SchemaType::Object,
            "array" => SchemaType::Array,
            "string" => SchemaType::String,
            "integer" => SchemaType::Integer,
            "number" => SchemaType::Number,
            "boolean" => SchemaType::Boolean,
            _ => SchemaType::Any,
        }
    }

    fn name(self) -> &'static str {
        match self {
            SchemaType::Any => "",
            SchemaType::Object => "object",
            SchemaType::Array => "array",
            SchemaType::String => "string",
            SchemaType::Integer => "integer",
            SchemaType::Number => "number",
            SchemaType::Boolean => "boolean",
            SchemaType::IntOrString => "integer,string",
        }
    }
}

/// How server-side apply merges a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ListType {
    Atomic,
    Set,
    Map,
}

/// One node of a structural schema.
#[derive(Debug)]
pub struct Structural {
    pub(crate) schema_type: SchemaType,
    pub(crate) properties: BTreeMap<String, Structural>,
    /// The schema of `additionalProperties`.
    pub(crate) additional: Option<Box<Structural>>,
    pub(crate) items: Option<Box<Structural>>,
    pub(crate) list_type: ListType,
    /// The sorted `x-kubernetes-list-map-keys`, which identify the items of an associative list.
    pub(crate) keys: Vec<String>,
    /// True for `x-kubernetes-map-type: atomic`: the map has a single field manager.
    pub(crate) atomic: bool,
    /// True if the schema describes a Kubernetes object with its own `apiVersion`, `kind` and `metadata`. Such an
    /// object is either the custom resource itself or an embedded resource.
    pub(crate) is_resource: bool,
    pub(crate) preserves_unknown: bool,
    pub(crate) nullable: bool,
    pub(crate) default: Option<Value>,
    /// The names of the properties that have a default.
    defaulted: Vec<String>,
    limits: Option<Box<Constraints>>,
    rules: Option<Box<rules::Rules>>,
}

fn flag(map: &Map<String, Value>, name: &str) -> bool {
    map.get(name).and_then(Value::as_bool).unwrap_or(false)
}

fn text<'a>(map: &'a Map<String, Value>, name: &str) -> &'a str {
    map.get(name).and_then(Value::as_str).unwrap_or_default()
}

fn strings(map: &Map<String, Value>, name: &str) -> Vec<String> {
    let all = map
        .get(name)
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    all.filter_map(|one| one.as_str().map(str::to_owned))
        .collect()
}

impl Structural {
    /// Reads the `openAPIV3Schema` of a whole resource.
    pub fn read(schema: &Value) -> Structural {
        Structural {
            is_resource: true,
            ..Structural::read_subschema(schema)
        }
    }

    /// Parses the schema of one value. Anything that is not an object yields an empty schema.
    pub(crate) fn read_subschema(schema: &Value) -> Structural {
        let empty = Map::new();
        let map = schema.as_object().unwrap_or(&empty);
        let boxed = |name: &str| {
            let inner = map.get(name).filter(|inner| inner.is_object());
            inner.map(|inner| Box::new(Structural::read_subschema(inner)))
        };
        let properties = map.get("properties").and_then(Value::as_object);
        let mut additional = boxed("additionalProperties");
        if map.get("additionalProperties") == Some(&Value::Bool(true)) {
            let mut any = Structural::read_subschema(&Value::Null);
            any.preserves_unknown = true;
            additional = Some(Box::new(any));
        }

        let mut keys = strings(map, "x-kubernetes-list-map-keys");
        // Sort the list map keys, because server-side apply writes the keys of a list item in sorted order.
        keys.sort();
        Structural {
            schema_type: SchemaType::read(map),
            properties: properties
                .into_iter()
                .flatten()
                .map(|(name, schema)| (name.clone(), Structural::read_subschema(schema)))
                .collect(),
            additional,
            items: boxed("items"),
            list_type: match text(map, "x-kubernetes-list-type") {
                "set" => ListType::Set,
                "map" => ListType::Map,
                _ => ListType::Atomic,
            },
            keys,
            atomic: text(map, "x-kubernetes-map-type") == "atomic",
            is_resource: flag(map, "x-kubernetes-embedded-resource"),
            preserves_unknown: flag(map, "x-kubernetes-preserve-unknown-fields"),
            nullable: flag(map, "nullable"),
            default: map
                .get("default")
                .filter(|value| !value.is_null())
                .cloned()
                .map(normalize_numbers),
            defaulted: properties
                .into_iter()
                .flatten()
                .filter(|(_, schema)| !schema["default"].is_null())
                .map(|(name, _)| name.clone())
                .collect(),
            limits: Constraints::read(map),
            rules: rules::Rules::read(map),
        }
    }

    /// Returns the schema of a field.
    pub(crate) fn child(&self, name: &str) -> Option<&Structural> {
        self.properties.get(name).or(self.additional.as_deref())
    }

    /// Prunes fields that are not in the schema and returns their paths. An object's `apiVersion`, `kind` and
    /// `metadata` are kept. Also normalizes numbers.
    pub fn prune(&self, object: &mut Value) -> Vec<String> {
        let mut unknown = Vec::new();
        self.prune_at(object, "", &mut unknown);
        *object = normalize_numbers(object.take());
        unknown
    }

    fn prune_at(&self, value: &mut Value, path: &str, unknown: &mut Vec<String>) {
        match value {
            Value::Object(map) => {
                map.retain(|name, _| {
                    let keep = self.preserves_unknown
                        || self.child(name).is_some()
                        || self.is_resource && is_standard_field(name);
                    if !keep {
                        unknown.push(join(path, name));
                    }
                    keep
                });
                for (name, value) in map {
                    if self.is_resource && name == "metadata" {
                        // The root object's metadata is checked separately, as for built-in kinds.
                        if !path.is_empty() {
                            prune_metadata(value, &join(path, name), unknown);
                        }
                        continue;
                    }
                    if let Some(child) = self.child(name) {
                        child.prune_at(value, &join(path, name), unknown);
                    }
                }
            }
            Value::Array(list) => {
                for (index, item) in list.iter_mut().enumerate() {
                    if let Some(items) = &self.items {
                        items.prune_at(item, &format!("{path}[{index}]"), unknown);
                    }
                }
            }
            _ => {}
        }
    }

    /// Removes null fields that are not nullable and have no default.
    pub fn drop_nulls(&self, value: &mut Value) {
        match value {
            Value::Object(map) => {
                map.retain(|name, value| {
                    let child = self.child(name);
                    !value.is_null()
                        || child.is_none_or(|child| child.nullable || child.default.is_some())
                });
                for (name, value) in map {
                    if let Some(child) = self.child(name) {
                        child.drop_nulls(value);
                    }
                }
            }
            Value::Array(list) => {
                for item in list {
                    if let Some(items) = &self.items {
                        items.drop_nulls(item);
                    }
                }
            }
            _ => {}
        }
    }

    /// Applies defaults to missing fields and to nulls in non-nullable fields. Stops once it has added
    /// `MAX_DEFAULTED_BYTES`, because the object is then too large to be stored anyway.
    pub fn apply_defaults(&self, value: &mut Value) {
        self.apply_defaults_bounded(value, &mut 0);
    }

    fn apply_defaults_bounded(&self, value: &mut Value, added_bytes: &mut usize) {
        if value.is_null()
            && !self.nullable
            && *added_bytes <= MAX_DEFAULTED_BYTES
            && let Some(default) = &self.default
        {
            *added_bytes += encoded_bytes(default);
            *value = default.clone();
        }

        match value {
            Value::Object(map) => {
                for name in &self.defaulted {
                    if *added_bytes > MAX_DEFAULTED_BYTES {
                        return;
                    }
                    if !map.contains_key(name)
                        && let Some(default) = &self.properties[name].default
                    {
                        *added_bytes += name.len() + encoded_bytes(default);
                        map.insert(name.clone(), default.clone());
                    }
                }
                for (name, value) in map {
                    if let Some(child) = self.child(name) {
                        child.apply_defaults_bounded(value, added_bytes);
                    }
                }
            }
            Value::Array(list) => {
                for item in list {
                    if let Some(items) = &self.items {
                        items.apply_defaults_bounded(item, added_bytes);
                    }
                }
            }
            _ => {}
        }
    }

    #[deprecated(since = "0.2.0", note = "renamed to `apply_defaults`")]
    pub fn fill(&self, value: &mut Value) {
        self.apply_defaults(value)
    }
}

/// Rewrites whole numbers such as `2.0` as `2`, as Kubernetes does. If an integer field of one object contained `2.0`,
/// a Go client would fail to decode every list response that includes the object.
fn normalize_numbers(mut value: Value) -> Value {
    match &mut value {
        Value::Number(number) if number.is_f64() => {
            let integer = number
                .as_f64()
                .filter(|float| float.fract() == 0.0 && float.abs() < i64::MAX as f64);
            return integer.map_or(value, |integer| Value::from(integer as i64));
        }
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| *item = normalize_numbers(item.take())),
        Value::Object(map) => map
            .values_mut()
            .for_each(|value| *value = normalize_numbers(value.take())),
        _ => {}
    }
    value
}

/// Prunes the metadata of an embedded resource to the `ObjectMeta` fields, regardless of the schema.
fn prune_metadata(metadata: &mut Value, path: &str, unknown: &mut Vec<String>) {
    const FIELDS: [&str; 15] = [
        "annotations",
        "creationTimestamp",
        "deletionGracePeriodSeconds",
        "deletionTimestamp",
        "finalizers",
        "generateName",
        "generation",
        "labels",
        "managedFields",
        "name",
        "namespace",
        "ownerReferences",
        "resourceVersion",
        "selfLink",
        "uid",
    ];
    let Value::Object(map) = metadata else {
        return;
    };
    map.retain(|name, _| {
        let keep = FIELDS.contains(&name.as_str());
        if !keep {
            unknown.push(join(path, name));
        }
        keep
    });
}

/// Returns true for the fields that every Kubernetes object has, regardless of its schema.
fn is_standard_field(name: &str) -> bool {
    matches!(name, "apiVersion" | "kind" | "metadata")
}

fn join(path: &str, name: &str) -> String {
    if path.is_empty() {
        name.to_owned()
    } else {
        format!("{path}.{name}")
    }
}

#[cfg(test)]
mod tests;
