//! Decodes protobuf messages into JSON objects.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Number, Value};
use trireme_model::meta::{micro_timestamp, timestamp};
use trireme_model::schema::tree::{Alternative, Container, Field, Shape, tree};

use super::MAX_DEPTH;
use super::error::CodecError;
use super::wire::{self, Raw};
use crate::defaults::zeros::{self, Zero};

pub fn list(index: usize, bytes: &[u8]) -> Result<Map<String, Value>, CodecError> {
    let mut metadata = Map::new();
    let mut objects = Vec::new();
    for field in wire::fields(bytes) {
        match field? {
            (1, value) => {
                if let Some(meta) = tree().index("io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta") {
                    metadata = message(meta, value.bytes()?, MAX_DEPTH)?;
                }
            }
            (2, value) => objects.push(Value::Object(message(index, value.bytes()?, MAX_DEPTH)?)),
            _ => {}
        }
    }
    let mut list = Map::new();
    list.insert("metadata".to_owned(), Value::Object(metadata));
    list.insert("items".to_owned(), Value::Array(objects));
    Ok(list)
}

/// Decodes a protobuf message. `index` identifies its type in the table of built-in types. Unknown fields are skipped,
/// as protobuf requires.
pub fn message(index: usize, bytes: &[u8], depth: usize) -> Result<Map<String, Value>, CodecError> {
    let mut map = Map::new();
    message_into(index, bytes, depth, &mut map)?;
    Ok(map)
}

fn message_into(
    index: usize,
    bytes: &[u8],
    depth: usize,
    map: &mut Map<String, Value>,
) -> Result<(), CodecError> {
    let Some(depth) = depth.checked_sub(1) else {
        return Err(CodecError::TooDeep);
    };
    for entry in wire::fields(bytes) {
        let (number, raw) = entry?;
        let Some((field, zero)) = zeros::fields(index).find(|(field, _)| field.number == number)
        else {
            continue;
        };
        if field.inline {
            if let Shape::Struct(inner) = field.shape {
                message_into(inner, raw.bytes()?, depth, map)?;
            }
            continue;
        }
        decode_field(field, zero, raw, depth, map)?;
    }
    Ok(())
}

fn decode_field(
    field: &Field,
    zero_kind: Zero,
    raw: Raw<'_>,
    depth: usize,
    map: &mut Map<String, Value>,
) -> Result<(), CodecError> {
    let with_field_name = |error: CodecError| error.in_field(field.name);
    match field.container {
        Container::One => {
            let value = single(field.shape, raw, depth).map_err(with_field_name)?;
            // The protobuf encoding includes every non-pointer Go field, even if it has the zero value. Drop the zero
            // values that the JSON encoding would omit.
            let omitted =
                value.is_null() || zero_kind == Zero::Omitted && zeros::is_zero(field, &value);
            if !omitted {
                map.insert(field.name.to_owned(), value);
            }
        }
        Container::List => {
            let list = map
                .entry(field.name)
                .or_insert_with(|| Value::Array(Vec::new()));
            let Value::Array(list) = list else {
                return Err(with_field_name(CodecError::DuplicateField));
            };
            // Repeated numeric fields may be packed.
            if let (Raw::Bytes(mut bytes), Shape::Int32 | Shape::Int64 | Shape::Bool) =
                (raw, field.shape)
            {
                while !bytes.is_empty() {
                    let value = wire::take_varint(&mut bytes).map_err(with_field_name)?;
                    list.push(
                        single(field.shape, Raw::Varint(value), depth).map_err(with_field_name)?,
                    );
                }
            } else {
                list.push(single(field.shape, raw, depth).map_err(with_field_name)?);
            }
        }
        Container::Map => {
            let mut key = String::new();
            let mut value = None;
            for entry in wire::fields(raw.bytes().map_err(with_field_name)?) {
                match entry.map_err(with_field_name)? {
                    (1, raw) => key = raw.text().map_err(with_field_name)?,
                    (2, raw) => {
                        value = Some(single(field.shape, raw, depth).map_err(with_field_name)?)
                    }
                    _ => {}
                }
            }
            let value = match value {
                Some(value) => value,
                None => zero(field.shape),
            };
            let entries = map
                .entry(field.name)
                .or_insert_with(|| Value::Object(Map::new()));
            if let Value::Object(entries) = entries {
                entries.insert(key, value);
            }
        }
    }
    Ok(())
}

fn zero(shape: Shape) -> Value {
    match shape {
        Shape::Quantity => "0".into(),
        Shape::Struct(_) | Shape::Or(..) => Value::Object(Map::new()),
        Shape::Strings => Value::Array(Vec::new()),
        _ => "".into(),
    }
}

/// Converts a double as Go's JSON encoder does: integral values have no fractional part.
fn double(number: f64) -> Value {
    /// 2^53: above this, a double cannot represent every integer.
    const EXACT: f64 = 9_007_199_254_740_992.0;
    if number.fract() == 0.0 && number.abs() < EXACT {
        return (number as i64).into();
    }
    Number::from_f64(number).map_or(Value::Null, Value::Number)
}

fn single(shape: Shape, raw: Raw<'_>, depth: usize) -> Result<Value, CodecError> {
    Ok(match shape {
        Shape::String => raw.text()?.into(),
        Shape::Bool => (raw.varint()? != 0).into(),
        // int32 is sign-extended to 64 bits on the wire.
        Shape::Int32 => (raw.varint()? as i32).into(),
        Shape::Int64 => (raw.varint()? as i64).into(),
        Shape::Double => match raw {
            Raw::Fixed64(bits) => double(f64::from_bits(bits)),
            other => {
                return Err(CodecError::NotANumber {
                    wire_type: other.wire_type(),
                });
            }
        },
        Shape::Bytes => BASE64.encode(raw.bytes()?).into(),
        Shape::Quantity => {
            let text = first_string(raw.bytes()?)?;
            if text.is_empty() {
                "0".into()
            } else {
                text.into()
            }
        }
        Shape::IntOrString => int_or_string(raw.bytes()?)?,
        Shape::Time | Shape::MicroTime => time(raw.bytes()?, shape)?,
        Shape::Raw | Shape::Fields => embedded_json(raw.bytes()?)?,
        Shape::Strings => {
            let mut items = Vec::new();
            for field in wire::fields(raw.bytes()?) {
                if let (1, value) = field? {
                    items.push(Value::from(value.text()?));
                }
            }
            Value::Array(items)
        }
        Shape::Struct(index) => Value::Object(message(index, raw.bytes()?, depth)?),
        Shape::Or(index, alternative) => decode_union(index, alternative, raw.bytes()?, depth)?,
    })
}

/// Decodes a protobuf message that represents a union of two JSON types. One is a struct, identified by its `index` in
/// the table of built-in types. The other is `alternative`.
fn decode_union(
    index: usize,
    alternative: Alternative,
    bytes: &[u8],
    depth: usize,
) -> Result<Value, CodecError> {
    let mut object = None;
    let mut allows = false;
    let mut list = Vec::new();
    for field in wire::fields(bytes) {
        match (field?, alternative) {
            ((1, value), Alternative::Bool) => allows = value.varint()? != 0,
            ((1, value), _) | ((2, value), Alternative::Bool) => {
                object = Some(Value::Object(message(index, value.bytes()?, depth)?));
            }
            ((2, value), Alternative::Strings) => list.push(Value::from(value.text()?)),
            ((2, value), Alternative::List) => {
                list.push(Value::Object(message(index, value.bytes()?, depth)?));
            }
            _ => {}
        }
    }
    Ok(match (object, alternative) {
        (Some(object), _) => object,
        (None, Alternative::Bool) => allows.into(),
        (None, _) => Value::Array(list),
    })
}

/// Returns the string in field number 1 of a protobuf message, or an empty string if the field is absent.
fn first_string(bytes: &[u8]) -> Result<String, CodecError> {
    let mut text = String::new();
    for field in wire::fields(bytes) {
        if let (1, value) = field? {
            text = value.text()?;
        }
    }
    Ok(text)
}

fn int_or_string(bytes: &[u8]) -> Result<Value, CodecError> {
    let mut kind = 0;
    let mut number = 0;
    let mut text = String::new();
    for field in wire::fields(bytes) {
        match field? {
            (1, value) => kind = value.varint()?,
            (2, value) => number = value.varint()? as i32,
            (3, value) => text = value.text()?,
            _ => {}
        }
    }
    Ok(if kind == 1 {
        text.into()
    } else {
        number.into()
    })
}

/// Decodes a timestamp. An empty message is the zero time, which is null in JSON.
fn time(bytes: &[u8], shape: Shape) -> Result<Value, CodecError> {
    if bytes.is_empty() {
        return Ok(Value::Null);
    }
    let mut seconds = 0;
    let mut nanoseconds = 0;
    for field in wire::fields(bytes) {
        match field? {
            (1, value) => seconds = value.varint()? as i64,
            (2, value) => nanoseconds = value.varint()? as i32,
            _ => {}
        }
    }
    let at = jiff::Timestamp::new(seconds, nanoseconds)?;
    Ok(if shape == Shape::Time {
        timestamp(at)
    } else {
        micro_timestamp(at)
    }
    .into())
}

fn embedded_json(bytes: &[u8]) -> Result<Value, CodecError> {
    for field in wire::fields(bytes) {
        if let (1, value) = field? {
            let bytes = value.bytes()?;
            if !bytes.is_empty() {
                return Ok(serde_json::from_slice(bytes)?);
            }
        }
    }
    Ok(Value::Null)
}
