//! The CEL conversion function `string()`.

use super::no_such_overload;
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::value::{EvalResult, Value};

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, _: &Meter) -> EvalResult<'a> {
    match values.as_slice() {
        [Value::Bytes(bytes)] => match std::str::from_utf8(bytes) {
            Ok(text) => Ok(Value::text(text)),
            Err(_) => Err(EvalError::error(
                "invalid UTF-8 in bytes, cannot convert to string",
            )),
        },
        [value] => match text(value) {
            Some(text) => Ok(Value::text(text)),
            None => no_such_overload(call, &values),
        },
        _ => no_such_overload(call, &values),
    }
}

/// Converts a value to a string. Returns `None` if its type has no string conversion.
pub fn text(value: &Value<'_>) -> Option<String> {
    Some(match value {
        Value::String(text) => String::from(&**text),
        Value::Bool(value) => value.to_string(),
        Value::Int(number) => number.to_string(),
        Value::Uint(number) => number.to_string(),
        Value::Double(number) => format_double(*number),
        Value::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Duration(nanos) => format!("{}s", *nanos as f64 / 1e9),
        Value::Timestamp(time) => time.to_string(),
        Value::Type(name) => (*name).to_owned(),
        Value::Ip(address) => address.to_string(),
        Value::Cidr(range) => range.to_string(),
        _ => return None,
    })
}

/// Formats a number like Go's `%g`, which uses an exponent for very large and very small values.
pub fn format_double(number: f64) -> String {
    if number.is_nan() {
        return "NaN".to_owned();
    }
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    let size = number.abs();
    if size == 0.0 || (1e-4..1e6).contains(&size) {
        return number.to_string();
    }
    let formatted = format!("{number:e}");
    let (digits, exponent) = formatted.split_once('e').unwrap_or((&formatted, "0"));
    let (sign, exponent) = match exponent.strip_prefix('-') {
        Some(exponent) => ('-', exponent),
        None => ('+', exponent),
    };
    format!("{digits}e{sign}{exponent:0>2}")
}

#[cfg(test)]
mod tests {
    use super::format_double;

    #[test]
    fn doubles_are_formatted_like_go() {
        for (number, text) in [
            (1.0, "1"),
            (0.5, "0.5"),
            (1e21, "1e+21"),
            (-1.5e-7, "-1.5e-07"),
            (123_456.0, "123456"),
            (123_456_789.0, "1.23456789e+08"),
            (f64::INFINITY, "+Inf"),
        ] {
            assert_eq!(format_double(number), text);
        }
    }
}
