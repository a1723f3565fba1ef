//! The Kubernetes CEL quantity library, for values such as `500m` and `2Gi`.

use trireme_formats::quantity::{Format, Quantity};

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    let name = call.name.as_str();
    Ok(match (name, values.as_slice()) {
        ("quantity", [Value::String(text)]) => {
            let parsed = Quantity::parse(text);
            Value::Quantity(parsed.map_err(|error| EvalError::Error(error.to_string()))?)
        }
        ("isQuantity", [Value::String(text)]) => Value::Bool(Quantity::parse(text).is_ok()),
        ("sign", [Value::Quantity(quantity)]) => Value::Int(quantity.nanos().signum() as i64),
        ("isInteger", [Value::Quantity(quantity)]) => Value::Bool(as_integer(quantity).is_some()),
        ("asInteger", [Value::Quantity(quantity)]) => match as_integer(quantity) {
            Some(number) => Value::Int(number),
            None => return Err(EvalError::error("cannot convert value to integer")),
        },
        ("asApproximateFloat", [Value::Quantity(quantity)]) => {
            Value::Double(quantity.nanos() as f64 / 1e9)
        }
        ("add" | "sub", [Value::Quantity(one), other]) => {
            let other = match other {
                Value::Quantity(other) => *other,
                Value::Int(other) => Quantity::from_value(*other, Format::DecimalExponent),
                _ => return no_such_overload(call, &values),
            };
            Value::Quantity(if name == "add" {
                one.add(other)
            } else {
                one.sub(other)
            })
        }
        _ => return no_such_overload(call, &values),
    })
}

fn as_integer(quantity: &Quantity) -> Option<i64> {
    quantity
        .is_whole()
        .then(|| i64::try_from(quantity.value()).ok())
        .flatten()
}
