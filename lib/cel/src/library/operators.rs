//! CEL operators: arithmetic, comparison, indexing and membership.

use std::cmp::Ordering;

use jiff::SignedDuration;

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

pub fn run<'a>(call: &Call, mut values: Vec<Value<'a>>, meter: &Meter) -> EvalResult<'a> {
    let last = values.pop();
    let first = values.pop();
    match (first, last) {
        (None, Some(value)) => unary(call, value),
        (Some(one), Some(other)) => binary(call, one, other, meter),
        _ => no_such_overload(call, &[]),
    }
}

fn unary<'a>(call: &Call, value: Value<'a>) -> EvalResult<'a> {
    match (call.name.as_str(), value) {
        ("!_", Value::Bool(value)) => Ok(Value::Bool(!value)),
        ("-_", Value::Int(value)) => or_overflow(value.checked_neg().map(Value::Int)),
        ("-_", Value::Double(value)) => Ok(Value::Double(-value)),
        ("size", value @ (Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_))) => {
            Ok(Value::Int(value.size() as i64))
        }
        ("dyn", value) => Ok(value),
        ("type", value) => Ok(Value::Type(value.type_name())),
        (_, value) => no_such_overload(call, &[value]),
    }
}

/// Turns the result of checked integer arithmetic into a CEL result. `None` becomes an "integer overflow" error.
fn or_overflow(found: Option<Value<'_>>) -> EvalResult<'_> {
    found.ok_or_else(|| EvalError::error("integer overflow"))
}

fn binary<'a>(call: &Call, one: Value<'a>, other: Value<'a>, meter: &Meter) -> EvalResult<'a> {
    match call.name.as_str() {
        "_==_" => return one.equals(&other, meter).map(Value::Bool),
        "_!=_" => return one.equals(&other, meter).map(|equal| Value::Bool(!equal)),
        "_[_]" => return index(&one, &other),
        "@in" => return is_in(call, one, other, meter),
        "_+_" => return add(call, one, other, meter),
        _ => {}
    }

    let ordered: Option<fn(Ordering) -> bool> = match call.name.as_str() {
        "_<_" => Some(Ordering::is_lt),
        "_<=_" => Some(Ordering::is_le),
        "_>_" => Some(Ordering::is_gt),
        "_>=_" => Some(Ordering::is_ge),
        _ => None,
    };
    if let Some(predicate) = ordered {
        return match one.compare(&other) {
            Some(order) => Ok(Value::Bool(predicate(order))),
            None if matches!(
                (&one, &other),
                (Value::Double(_), _) | (_, Value::Double(_))
            ) =>
            {
                Err(EvalError::error("NaN values cannot be ordered"))
            }
            None => no_such_overload(call, &[one, other]),
        };
    }
    arithmetic(call, one, other)
}

fn arithmetic<'a>(call: &Call, one: Value<'a>, other: Value<'a>) -> EvalResult<'a> {
    let by_zero = match (call.name.as_str(), &other) {
        ("_/_", Value::Int(0) | Value::Uint(0)) => Some("division by zero"),
        ("_%_", Value::Int(0) | Value::Uint(0)) => Some("modulus by zero"),
        _ => None,
    };
    if let Some(message) = by_zero {
        return Err(EvalError::error(message));
    }

    match (call.name.as_str(), one, other) {
        ("_-_", Value::Int(one), Value::Int(other)) => {
            or_overflow(one.checked_sub(other).map(Value::Int))
        }
        ("_*_", Value::Int(one), Value::Int(other)) => {
            or_overflow(one.checked_mul(other).map(Value::Int))
        }
        ("_/_", Value::Int(one), Value::Int(other)) => {
            or_overflow(one.checked_div(other).map(Value::Int))
        }
        ("_%_", Value::Int(one), Value::Int(other)) => {
            or_overflow(one.checked_rem(other).map(Value::Int))
        }
        ("_-_", Value::Uint(one), Value::Uint(other)) => {
            or_overflow(one.checked_sub(other).map(Value::Uint))
        }
        ("_*_", Value::Uint(one), Value::Uint(other)) => {
            or_overflow(one.checked_mul(other).map(Value::Uint))
        }
        ("_/_", Value::Uint(one), Value::Uint(other)) => Ok(Value::Uint(one / other)),
        ("_%_", Value::Uint(one), Value::Uint(other)) => Ok(Value::Uint(one % other)),
        ("_-_", Value::Double(one), Value::Double(other)) => Ok(Value::Double(one - other)),
        ("_*_", Value::Double(one), Value::Double(other)) => Ok(Value::Double(one * other)),
        ("_/_", Value::Double(one), Value::Double(other)) => Ok(Value::Double(one / other)),
        ("_-_", Value::Duration(one), Value::Duration(other)) => {
            or_overflow(one.checked_sub(other).map(Value::Duration))
        }
        ("_-_", Value::Timestamp(one), Value::Duration(other)) => {
            let moved = one.checked_sub(SignedDuration::from_nanos(other));
            or_overflow(moved.ok().map(Value::Timestamp))
        }
        ("_-_", Value::Timestamp(one), Value::Timestamp(other)) => {
            let between = one.duration_since(other).as_nanos();
            or_overflow(i64::try_from(between).ok().map(Value::Duration))
        }
        (_, one, other) => no_such_overload(call, &[one, other]),
    }
}

fn add<'a>(call: &Call, one: Value<'a>, other: Value<'a>, meter: &Meter) -> EvalResult<'a> {
    match (one, other) {
        (Value::Int(one), Value::Int(other)) => or_overflow(one.checked_add(other).map(Value::Int)),
        (Value::Uint(one), Value::Uint(other)) => {
            or_overflow(one.checked_add(other).map(Value::Uint))
        }
        (Value::Double(one), Value::Double(other)) => Ok(Value::Double(one + other)),
        (Value::String(one), Value::String(other)) => {
            meter.allocate(one.len() + other.len())?;
            Ok(Value::text([&*one, &*other].concat()))
        }
        (Value::Bytes(one), Value::Bytes(other)) => {
            meter.allocate(one.len() + other.len())?;
            Ok(Value::Bytes([&*one, &*other].concat().into()))
        }
        (Value::List(one), Value::List(other)) => one.add(other, meter).map(Value::List),
        (Value::Duration(one), Value::Duration(other)) => {
            or_overflow(one.checked_add(other).map(Value::Duration))
        }
        (Value::Timestamp(time), Value::Duration(length))
        | (Value::Duration(length), Value::Timestamp(time)) => {
            let moved = time.checked_add(SignedDuration::from_nanos(length));
            or_overflow(moved.ok().map(Value::Timestamp))
        }
        (one, other) => no_such_overload(call, &[one, other]),
    }
}

/// Looks up `key` in the map or list `of`, and returns `None` if there is no such key or index. If `of` is a CEL
/// optional, looks in its value; an optional without a value yields `None`.
pub fn find<'a>(of: &Value<'a>, key: &Value<'a>) -> Result<Option<Value<'a>>, EvalError> {
    match of {
        Value::Map(map) => map.find(key),
        Value::List(list) => {
            let index = match key {
                Value::Int(index) => usize::try_from(*index).ok(),
                Value::Uint(index) => usize::try_from(*index).ok(),
                Value::Double(index) if index.fract() == 0.0 && *index >= 0.0 => {
                    Some(*index as usize)
                }
                _ => {
                    return Err(EvalError::Error(format!(
                        "unsupported index: {}",
                        display_key(key)
                    )));
                }
            };
            index.and_then(|index| list.get(index)).transpose()
        }
        Value::Optional(Some(value)) => find(value, key),
        Value::Optional(None) => Ok(None),
        _ => Err(EvalError::NoSuchOverload("no such overload".to_owned())),
    }
}

/// Returns the value at a map key or list index, or an error if it is absent. Indexing an optional returns an optional.
pub fn index<'a>(of: &Value<'a>, key: &Value<'a>) -> EvalResult<'a> {
    let found = find(of, key)?.or_else(|| match of {
        Value::Map(map) => map.fallback(),
        _ => None,
    });
    match (found, of) {
        (found, Value::Optional(_)) => Ok(found.map_or(Value::Optional(None), Value::some)),
        (Some(found), _) => Ok(found),
        (None, Value::List(_)) => Err(EvalError::Error(format!(
            "index out of bounds: {}",
            display_key(key)
        ))),
        (None, _) => Err(EvalError::Error(format!(
            "no such key: {}",
            display_key(key)
        ))),
    }
}

/// Formats a key or index for an error message.
fn display_key(value: &Value<'_>) -> String {
    match value {
        Value::String(text) => String::from(&**text),
        Value::Int(number) => number.to_string(),
        Value::Uint(number) => number.to_string(),
        Value::Double(number) => number.to_string(),
        Value::Bool(value) => value.to_string(),
        other => other.type_name().to_owned(),
    }
}

fn is_in<'a>(call: &Call, key: Value<'a>, of: Value<'a>, meter: &Meter) -> EvalResult<'a> {
    match &of {
        Value::List(list) => list.contains(&key, meter).map(Value::Bool),
        Value::Map(map) => Ok(Value::Bool(map.find(&key)?.is_some())),
        _ => no_such_overload(call, &[key, of]),
    }
}
