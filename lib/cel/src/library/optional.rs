//! The CEL optional types library.

use std::rc::Rc;

use super::no_such_overload;
use super::operators::find;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    match (call.name.as_str(), values.as_slice()) {
        ("optional.none", []) => Ok(Value::Optional(None)),
        ("optional.of", [value]) => Ok(Value::some(value.clone())),
        ("optional.ofNonZeroValue", [value]) => Ok(if is_zero(value) {
            Value::Optional(None)
        } else {
            Value::some(value.clone())
        }),
        ("_[?_]", [of, key]) => Ok(find(of, key)?.map_or(Value::Optional(None), Value::some)),
        ("first", [Value::List(list)]) => {
            let first = list.get(0).transpose()?;
            Ok(Value::Optional(first.map(Rc::new)))
        }
        ("last", [Value::List(list)]) => {
            let last = list.len().checked_sub(1).and_then(|last| list.get(last));
            Ok(Value::Optional(last.transpose()?.map(Rc::new)))
        }
        ("hasValue", [Value::Optional(value)]) => Ok(Value::Bool(value.is_some())),
        ("value", [Value::Optional(Some(value))]) => Ok((**value).clone()),
        ("value", [Value::Optional(None)]) => Err(EvalError::error("optional.none() dereference")),
        ("optional.unwrap" | "unwrapOpt", [Value::List(list)]) => {
            let mut present = Vec::new();
            for item in list.all()? {
                match item {
                    Value::Optional(value) => present.extend(value.map(Rc::unwrap_or_clone)),
                    other => {
                        let found = other.type_name();
                        return Err(EvalError::Error(format!("value {found} is not optional")));
                    }
                }
            }
            Ok(Value::list(present))
        }
        _ => no_such_overload(call, &values),
    }
}

/// Returns true if a value is the zero value of its type.
fn is_zero(value: &Value<'_>) -> bool {
    match value {
        Value::Null | Value::Optional(None) => true,
        Value::Bool(value) => !value,
        Value::Int(number) | Value::Duration(number) => *number == 0,
        Value::Uint(number) => *number == 0,
        Value::Double(number) => *number == 0.0,
        Value::String(_) | Value::Bytes(_) | Value::List(_) | Value::Map(_) => value.size() == 0,
        _ => false,
    }
}
