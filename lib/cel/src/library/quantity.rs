//! Amounts as Kubernetes writes them: `500m`, `2Gi`.

use trireme_formats::quantity::{Format, Quantity};

use super::unfit;
use crate::expression::Call;
use crate::meter::{Fault, Meter};
use crate::value::{Answer, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> Answer<'a> {
    let name = call.name.as_str();
    Ok(match (name, values.as_slice()) {
        ("quantity", [Value::Text(text)]) => {
            let read = Quantity::parse(text);
            Value::Quantity(read.map_err(|error| Fault::Error(error.to_string()))?)
        }
        ("isQuantity", [Value::Text(text)]) => Value::Bool(Quantity::parse(text).is_ok()),
        ("sign", [Value::Quantity(amount)]) => Value::Int(amount.nanos().signum() as i64),
        ("isInteger", [Value::Quantity(amount)]) => Value::Bool(whole(amount).is_some()),
        ("asInteger", [Value::Quantity(amount)]) => match whole(amount) {
            Some(number) => Value::Int(number),
            None => return Err(Fault::error("cannot convert value to integer")),
        },
        ("asApproximateFloat", [Value::Quantity(amount)]) => {
            Value::Double(amount.nanos() as f64 / 1e9)
        }
        ("add" | "sub", [Value::Quantity(one), other]) => {
            let other = match other {
                Value::Quantity(other) => *other,
                Value::Int(other) => Quantity::from_value(*other, Format::DecimalExponent),
                _ => return unfit(call, &values),
            };
            Value::Quantity(if name == "add" {
                one.add(other)
            } else {
                one.sub(other)
            })
        }
        _ => return unfit(call, &values),
    })
}

fn whole(amount: &Quantity) -> Option<i64> {
    amount
        .is_whole()
        .then(|| i64::try_from(amount.value()).ok())
        .flatten()
}
