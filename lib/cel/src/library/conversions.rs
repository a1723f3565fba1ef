//! CEL type conversions to `int`, `uint`, `double`, `bool` and `bytes`.

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    let [value] = values.as_slice() else {
        return no_such_overload(call, &values);
    };
    let text = match value {
        Value::String(text) => &**text,
        _ => "",
    };
    let conversion_error = || {
        let target_type = &call.name;
        EvalError::Error(format!(
            "type conversion error from 'string' to '{target_type}'"
        ))
    };

    let overflow = || EvalError::error("integer overflow");
    Ok(match (call.name.as_str(), value) {
        ("bool", Value::Bool(_))
        | ("bytes", Value::Bytes(_))
        | ("double", Value::Double(_))
        | ("int", Value::Int(_))
        | ("uint", Value::Uint(_)) => value.clone(),
        ("bool", Value::String(_)) => match text {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Value::Bool(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Value::Bool(false),
            _ => return Err(conversion_error()),
        },
        ("bytes", Value::String(_)) => Value::Bytes(text.as_bytes().into()),
        ("double", Value::Int(number)) => Value::Double(*number as f64),
        ("double", Value::Uint(number)) => Value::Double(*number as f64),
        ("double", Value::String(_)) => {
            Value::Double(text.parse().map_err(|_| conversion_error())?)
        }
        ("int", Value::Duration(nanos)) => Value::Int(*nanos),
        ("int", Value::Timestamp(time)) => Value::Int(time.as_second()),
        ("int", Value::Uint(number)) => Value::Int(i64::try_from(*number).map_err(|_| overflow())?),
        ("int", Value::Double(number)) => {
            // A double cannot represent `i64::MAX` exactly, so the accepted range excludes both -2^63 and 2^63.
            if !(number.is_finite() && number.abs() < i64::MAX as f64) {
                return Err(overflow());
            }
            Value::Int(*number as i64)
        }
        ("int", Value::String(_)) => Value::Int(text.parse().map_err(|_| conversion_error())?),
        ("uint", Value::Int(number)) => {
            Value::Uint(u64::try_from(*number).map_err(|_| overflow())?)
        }
        ("uint", Value::Double(number)) => {
            if !(*number >= 0.0 && *number < u64::MAX as f64) {
                return Err(overflow());
            }
            Value::Uint(*number as u64)
        }
        ("uint", Value::String(_)) if text.starts_with('+') => return Err(conversion_error()),
        ("uint", Value::String(_)) => Value::Uint(text.parse().map_err(|_| conversion_error())?),
        _ => return no_such_overload(call, &values),
    })
}
