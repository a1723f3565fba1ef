//! Encodes JSON objects as protobuf messages.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value};
use trireme_model::schema::tree::{Alternative, Container, Field, Shape, tree};

use super::error::CodecError;
use super::wire;

pub fn list(index: usize, map: &Map<String, Value>) -> Result<Vec<u8>, CodecError> {
    let mut out = Vec::new();
    if let (Some(meta), Some(Value::Object(metadata))) = (
        tree().index("io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta"),
        map.get("metadata"),
    ) {
        wire::put_bytes(&mut out, 1, &message(meta, metadata)?);
    }
    for item in map
        .get("items")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
    {
        if let Value::Object(item) = item {
            wire::put_bytes(&mut out, 2, &message(index, item)?);
        }
    }
    Ok(out)
}

/// Encodes a JSON object as a protobuf message. `index` identifies its type in the table of built-in types. Unknown
/// fields are dropped, as they are for JSON.
pub fn message(index: usize, map: &Map<String, Value>) -> Result<Vec<u8>, CodecError> {
    let mut out = Vec::new();
    for field in &tree().types[index].fields {
        if field.inline {
            if let Shape::Struct(inner) = field.shape {
                wire::put_bytes(&mut out, field.number, &message(inner, map)?);
            }
            continue;
        }
        let Some(value) = map
            .get(field.name)
            .filter(|value| field.number > 0 && !value.is_null())
        else {
            continue;
        };
        put_field(&mut out, field, value).map_err(|error| error.in_field(field.name))?;
    }
    Ok(out)
}

fn put_field(out: &mut Vec<u8>, field: &Field, value: &Value) -> Result<(), CodecError> {
    match (field.container, value) {
        (Container::One, value) => put_single(out, field.number, field.shape, value),
        (Container::List, Value::Array(items)) => items
            .iter()
            .try_for_each(|item| put_single(out, field.number, field.shape, item)),
        (Container::Map, Value::Object(entries)) => entries.iter().try_for_each(|(key, value)| {
            let mut entry = Vec::new();
            wire::put_bytes(&mut entry, 1, key.as_bytes());
            put_single(&mut entry, 2, field.shape, value)?;
            wire::put_bytes(out, field.number, &entry);
            Ok(())
        }),
        _ => Err(CodecError::NotACollection),
    }
}

fn put_single(
    out: &mut Vec<u8>,
    number: u32,
    shape: Shape,
    value: &Value,
) -> Result<(), CodecError> {
    match (shape, value) {
        (Shape::String, Value::String(text)) => wire::put_bytes(out, number, text.as_bytes()),
        (Shape::Bool, Value::Bool(flag)) => wire::put_number(out, number, i64::from(*flag)),
        (Shape::Int32 | Shape::Int64, Value::Number(json_number)) => {
            wire::put_number(
                out,
                number,
                json_number.as_i64().ok_or(CodecError::NumberOutOfRange)?,
            );
        }
        (Shape::Double, Value::Number(json_number)) => {
            wire::put_double(out, number, json_number.as_f64().unwrap_or(0.0))
        }
        (Shape::Bytes, Value::String(text)) => {
            let bytes = BASE64.decode(text)?;
            wire::put_bytes(out, number, &bytes);
        }
        (Shape::Quantity, Value::String(text)) => nested(out, number, |inner| {
            wire::put_bytes(inner, 1, text.as_bytes())
        }),
        (Shape::IntOrString, Value::String(text)) => nested(out, number, |inner| {
            wire::put_number(inner, 1, 1);
            wire::put_number(inner, 2, 0);
            wire::put_bytes(inner, 3, text.as_bytes());
        }),
        (Shape::IntOrString, Value::Number(json_number)) => {
            let json_number = json_number.as_i64().ok_or(CodecError::NumberOutOfRange)?;
            nested(out, number, |inner| {
                wire::put_number(inner, 1, 0);
                wire::put_number(inner, 2, json_number);
                wire::put_bytes(inner, 3, b"");
            });
        }
        (Shape::Time | Shape::MicroTime, Value::String(text)) => {
            let at: jiff::Timestamp = text.parse()?;
            nested(out, number, |inner| {
                wire::put_number(inner, 1, at.as_second());
                wire::put_number(inner, 2, i64::from(at.subsec_nanosecond()));
            });
        }
        (Shape::Raw | Shape::Fields, value) => {
            let bytes = value.to_string();
            nested(out, number, |inner| {
                wire::put_bytes(inner, 1, bytes.as_bytes())
            });
        }
        (Shape::Strings, Value::Array(items)) => nested(out, number, |inner| {
            for item in items {
                wire::put_bytes(inner, 1, item.as_str().unwrap_or("").as_bytes());
            }
        }),
        (Shape::Struct(index), Value::Object(map)) => {
            wire::put_bytes(out, number, &message(index, map)?)
        }
        (Shape::Or(index, alternative), value) => {
            let mut inner = Vec::new();
            match (alternative, value) {
                (Alternative::Bool, Value::Bool(_)) => {
                    put_single(&mut inner, 1, Shape::Bool, value)?
                }
                (Alternative::Bool, _) => put_single(&mut inner, 2, Shape::Struct(index), value)?,
                (_, Value::Array(items)) => {
                    let shape = match alternative {
                        Alternative::List => Shape::Struct(index),
                        _ => Shape::String,
                    };
                    for item in items {
                        put_single(&mut inner, 2, shape, item)?;
                    }
                }
                _ => put_single(&mut inner, 1, Shape::Struct(index), value)?,
            }
            wire::put_bytes(out, number, &inner);
        }
        (_, other) => return Err(CodecError::UnexpectedValue(other.clone())),
    }
    Ok(())
}

fn nested(out: &mut Vec<u8>, number: u32, fill: impl FnOnce(&mut Vec<u8>)) {
    let mut inner = Vec::new();
    fill(&mut inner);
    wire::put_bytes(out, number, &inner);
}
