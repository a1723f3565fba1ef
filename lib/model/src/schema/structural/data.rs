//! How rules see the values of a schema.

use std::collections::BTreeMap;
use std::sync::Arc;

use trireme_cel::{self as cel, Field, Merge, Shape, escape};

use super::{Form, ListType, Structural};

/// Bytes that a character can take.
const CHARACTER: u64 = 4;
/// Quotes, a colon and a comma around a field.
const FIELD: u64 = 4;

/// The shape of a schema's values; none for those that no rule can look at.
pub(crate) fn shape(schema: &Structural) -> Option<Shape> {
    let limits = schema.limits.as_deref();
    let max_length = limits.and_then(|limits| limits.max_length);
    let mut shape = match schema.form {
        Form::Any => return None,
        Form::Boolean => Shape::of(cel::Form::Bool),
        Form::Integer => Shape::of(cel::Form::Int),
        Form::Number => Shape::of(cel::Form::Double),
        Form::IntOrString => Shape::of(cel::Form::IntOrText),
        Form::String => Shape::of(match limits.map(|limits| limits.format()) {
            Some("byte") => cel::Form::Bytes,
            Some("duration") => cel::Form::Duration,
            Some("date") => cel::Form::Date,
            Some("date-time") => cel::Form::Timestamp,
            _ => cel::Form::Text,
        }),
        Form::Array => {
            let items = Arc::new(self::shape(schema.items.as_deref()?)?);
            let merge = match schema.list_type {
                ListType::Atomic => Merge::Whole,
                ListType::Set => Merge::Set,
                ListType::Map => Merge::Keys(schema.keys.iter().map(|key| escaped(key)).collect()),
            };
            let mut list = Shape::of(cel::Form::List(items, merge));
            if let Some(most) = limits.and_then(|limits| limits.max_items) {
                list.count_max = most;
            }
            list
        }
        Form::Object => object(schema)?,
    };
    match (&shape.form, max_length) {
        (cel::Form::Bytes, Some(most)) => shape.count_max = most,
        (cel::Form::Text | cel::Form::IntOrText, Some(most)) => {
            shape.count_max = most.saturating_mul(CHARACTER);
        }
        (cel::Form::Text, None) => {
            let allowed = limits.into_iter().flat_map(|limits| &limits.allowed);
            let longest = allowed.filter_map(|one| one.as_str().map(str::len)).max();
            if let Some(longest) = longest {
                shape.count_max = longest as u64;
            }
        }
        _ => {}
    }
    shape.nullable = schema.nullable;
    Some(shape)
}

/// A name as expressions write it. Rules cannot reach what cannot be written, but comparing lists needs it.
fn escaped(name: &str) -> String {
    escape(name).unwrap_or_else(|| name.to_owned())
}

fn object(schema: &Structural) -> Option<Shape> {
    let limits = schema.limits.as_deref();
    if let (Some(values), false) = (&schema.additional, schema.whole) {
        let values = Arc::new(shape(values)?);
        let mut map = Shape::of(cel::Form::Map(values));
        if let Some(most) = limits.and_then(|limits| limits.max_properties) {
            map.count_max = most;
        }
        return Some(map);
    }
    let mut fields = BTreeMap::new();
    let mut add = |name: &str, shape: Shape| {
        if let Some(escaped) = escape(name) {
            let (name, shape) = (name.to_owned(), Arc::new(shape));
            fields.insert(escaped, Field { name, shape });
        }
    };
    let mut size_min = 2;
    for (name, property) in &schema.properties {
        let Some(shape) = shape(property) else {
            continue;
        };
        let required = limits.is_some_and(|limits| limits.required.contains(name));
        if required && property.default.is_none() {
            size_min += name.len() as u64 + shape.size_min + FIELD;
        }
        add(name, shape);
    }
    if schema.whole {
        let text = || Shape::of(cel::Form::Text);
        let names = ["name", "generateName"].map(|name| {
            let (name, shape) = (name.to_owned(), Arc::new(text()));
            (name.clone(), Field { name, shape })
        });
        add("apiVersion", text());
        add("kind", text());
        add("metadata", Shape::of(cel::Form::Object(names.into())));
    }
    let mut object = Shape::of(cel::Form::Object(fields));
    object.size_min = size_min;
    Some(object)
}
