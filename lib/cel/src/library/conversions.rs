//! Numbers, truth values and bytes out of other values.

use super::unfit;
use crate::expression::Call;
use crate::meter::{Fault, Meter};
use crate::value::{Answer, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> Answer<'a> {
    let [value] = values.as_slice() else {
        return unfit(call, &values);
    };
    let text = match value {
        Value::Text(text) => &**text,
        _ => "",
    };
    let unreadable = || {
        let wanted = &call.name;
        Fault::Error(format!("type conversion error from 'string' to '{wanted}'"))
    };
    let beyond = || Fault::error("integer overflow");
    Ok(match (call.name.as_str(), value) {
        ("bool", Value::Bool(_))
        | ("bytes", Value::Bytes(_))
        | ("double", Value::Double(_))
        | ("int", Value::Int(_))
        | ("uint", Value::Uint(_)) => value.clone(),
        ("bool", Value::Text(_)) => match text {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Value::Bool(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Value::Bool(false),
            _ => return Err(unreadable()),
        },
        ("bytes", Value::Text(_)) => Value::Bytes(text.as_bytes().into()),
        ("double", Value::Int(number)) => Value::Double(*number as f64),
        ("double", Value::Uint(number)) => Value::Double(*number as f64),
        ("double", Value::Text(_)) => Value::Double(text.parse().map_err(|_| unreadable())?),
        ("int", Value::Duration(nanos)) => Value::Int(*nanos),
        ("int", Value::Timestamp(time)) => Value::Int(time.as_second()),
        ("int", Value::Uint(number)) => Value::Int(i64::try_from(*number).map_err(|_| beyond())?),
        ("int", Value::Double(number)) => {
            // The bounds themselves cannot be written exactly.
            if !(number.is_finite() && number.abs() < i64::MAX as f64) {
                return Err(beyond());
            }
            Value::Int(*number as i64)
        }
        ("int", Value::Text(_)) => Value::Int(text.parse().map_err(|_| unreadable())?),
        ("uint", Value::Int(number)) => Value::Uint(u64::try_from(*number).map_err(|_| beyond())?),
        ("uint", Value::Double(number)) => {
            if !(*number >= 0.0 && *number < u64::MAX as f64) {
                return Err(beyond());
            }
            Value::Uint(*number as u64)
        }
        ("uint", Value::Text(_)) if text.starts_with('+') => return Err(unreadable()),
        ("uint", Value::Text(_)) => Value::Uint(text.parse().map_err(|_| unreadable())?),
        _ => return unfit(call, &values),
    })
}
