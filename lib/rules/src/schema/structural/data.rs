//! Maps structural schemas to the CEL types that validation rules operate on.

use std::collections::BTreeMap;
use std::sync::Arc;

use trireme_cel::{self as cel, Field, ListSemantics, Shape, escape};

use super::{ListType, SchemaType, Structural};

/// Maximum size of one character in bytes.
const MAX_CHAR_BYTES: u64 = 4;
/// JSON overhead of a field in bytes: two quotes, a colon and a comma.
const FIELD_OVERHEAD_BYTES: u64 = 4;

/// Returns the CEL type and size bounds (`Shape`) of the values that a CRD schema describes. Returns `None` if CEL
/// validation rules cannot access those values.
pub(crate) fn shape(schema: &Structural) -> Option<Shape> {
    let limits = schema.limits.as_deref();
    let max_length = limits.and_then(|limits| limits.max_length);
    let mut shape = match schema.schema_type {
        SchemaType::Any => return None,
        SchemaType::Boolean => Shape::of(cel::ShapeKind::Bool),
        SchemaType::Integer => Shape::of(cel::ShapeKind::Int),
        SchemaType::Number => Shape::of(cel::ShapeKind::Double),
        SchemaType::IntOrString => Shape::of(cel::ShapeKind::IntOrString),
        SchemaType::String => Shape::of(match limits.map(|limits| limits.format()) {
            Some("byte") => cel::ShapeKind::Bytes,
            Some("duration") => cel::ShapeKind::Duration,
            Some("date") => cel::ShapeKind::Date,
            Some("date-time") => cel::ShapeKind::Timestamp,
            _ => cel::ShapeKind::String,
        }),
        SchemaType::Array => {
            let items = Arc::new(self::shape(schema.items.as_deref()?)?);
            let merge = match schema.list_type {
                ListType::Atomic => ListSemantics::Atomic,
                ListType::Set => ListSemantics::Set,
                ListType::Map => {
                    ListSemantics::Map(schema.keys.iter().map(|key| escaped(key)).collect())
                }
            };
            let mut list = Shape::of(cel::ShapeKind::List(items, merge));
            if let Some(max) = limits.and_then(|limits| limits.max_items) {
                list.max_elements = max;
            }
            list
        }
        SchemaType::Object => object(schema)?,
    };
    match (&shape.kind, max_length) {
        (cel::ShapeKind::Bytes, Some(max)) => shape.max_elements = max,
        (cel::ShapeKind::String | cel::ShapeKind::IntOrString, Some(max)) => {
            shape.max_elements = max.saturating_mul(MAX_CHAR_BYTES);
        }
        (cel::ShapeKind::String, None) => {
            let allowed = limits.into_iter().flat_map(|limits| &limits.allowed);
            let longest = allowed.filter_map(|one| one.as_str().map(str::len)).max();
            if let Some(longest) = longest {
                shape.max_elements = longest as u64;
            }
        }
        _ => {}
    }
    shape.nullable = schema.nullable;
    Some(shape)
}

/// Escapes a field name for CEL. A name that cannot be escaped is returned unchanged. Validation rules cannot access
/// such a field, but the field still matters when two lists are compared.
fn escaped(name: &str) -> String {
    escape(name).unwrap_or_else(|| name.to_owned())
}

fn object(schema: &Structural) -> Option<Shape> {
    let limits = schema.limits.as_deref();
    if let (Some(values), false) = (&schema.additional, schema.is_resource) {
        let values = Arc::new(shape(values)?);
        let mut map = Shape::of(cel::ShapeKind::Map(values));
        if let Some(max) = limits.and_then(|limits| limits.max_properties) {
            map.max_elements = max;
        }
        return Some(map);
    }

    let mut fields = BTreeMap::new();
    let mut add = |name: &str, shape: Shape| {
        if let Some(escaped) = escape(name) {
            let name = name.to_owned();
            let shape = Arc::new(shape);
            fields.insert(escaped, Field { name, shape });
        }
    };
    let mut min_size = 2;
    for (name, property) in &schema.properties {
        let Some(shape) = shape(property) else {
            continue;
        };
        let required = limits.is_some_and(|limits| limits.required.contains(name));
        if required && property.default.is_none() {
            min_size += name.len() as u64 + shape.min_serialized_size + FIELD_OVERHEAD_BYTES;
        }
        add(name, shape);
    }

    if schema.is_resource {
        let text = || Shape::of(cel::ShapeKind::String);
        let names = ["name", "generateName"].map(|name| {
            let name = name.to_owned();
            let shape = Arc::new(text());
            (name.clone(), Field { name, shape })
        });
        add("apiVersion", text());
        add("kind", text());
        add("metadata", Shape::of(cel::ShapeKind::Object(names.into())));
    }

    let mut object = Shape::of(cel::ShapeKind::Object(fields));
    object.min_serialized_size = min_size;
    Some(object)
}
