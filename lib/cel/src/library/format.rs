//! The CEL string function `format`, as in `"%s has %d".format([...])`.

use std::fmt::Write;

use super::{no_such_overload, to_string};
use crate::expression::Call;
use crate::meter::{EvalError, Meter};
use crate::types::Type;
use crate::value::{EvalResult, Value};

/// Number of decimal places that the CEL `format` function prints if the format string specifies no precision.
const PRECISION: usize = 6;
/// Largest precision that a format string may specify, in decimal places. This is more than any double has.
const MAX_PRECISION: usize = 400;

pub fn run<'a>(call: &Call, values: Vec<Value<'a>>, meter: &Meter) -> EvalResult<'a> {
    let [Value::String(template), Value::List(list)] = values.as_slice() else {
        return no_such_overload(call, &values);
    };
    let mut arguments = list.all()?.into_iter();
    meter.allocate(template.len())?;
    let mut out = String::new();
    let mut rest: &str = template;
    while let Some((before, after)) = rest.split_once('%') {
        out.push_str(before);
        if let Some(after) = after.strip_prefix('%') {
            out.push('%');
            rest = after;
            continue;
        }
        let (precision, after) = precision(after)?;
        let Some(verb) = after.chars().next() else {
            return Err(EvalError::error("unexpected end of string"));
        };
        let Some(value) = arguments.next() else {
            return Err(EvalError::error("index out of range: too few arguments"));
        };
        let formatted_clause = clause(verb, precision, &value, meter)?;
        meter.allocate(formatted_clause.len())?;
        out.push_str(&formatted_clause);
        rest = &after[verb.len_utf8()..];
    }
    out.push_str(rest);
    Ok(Value::text(out))
}

/// Validates a format string at compile time: its syntax, the number of arguments, and whether each clause, such as
/// `%d`, accepts the type of its argument. Only arguments of type `int`, `bool`, `double` or `string` are type-checked.
pub fn validate_format_string(template: &str, types: &[Type]) -> Result<(), EvalError> {
    let mut types = types.iter();
    let mut rest = template;
    while let Some((_, after)) = rest.split_once('%') {
        if let Some(after) = after.strip_prefix('%') {
            rest = after;
            continue;
        }
        let mut letters = precision(after)?.1.chars();
        let verb = letters.next();
        let verb = verb.ok_or_else(|| EvalError::error("unexpected end of string"))?;
        let of = types.next();
        let sample =
            match of.ok_or_else(|| EvalError::error("index out of range: too few arguments"))? {
                Type::Int => Value::Int(0),
                Type::Bool => Value::Bool(false),
                Type::Double => Value::Double(0.0),
                Type::String => Value::text("NaN"),
                _ if matches!(verb, 'f' | 'e') => Value::Double(0.0),
                _ => Value::Int(0),
            };
        clause(verb, 0, &sample, &Meter::new(0))?;
        rest = letters.as_str();
    }

    match types.next() {
        Some(_) => Err(EvalError::error(
            "too many arguments supplied to string.format",
        )),
        None => Ok(()),
    }
}

/// Parses the optional precision, such as `.3`, that precedes a format verb such as `f`. Returns the precision and the
/// remaining input.
fn precision(text: &str) -> Result<(usize, &str), EvalError> {
    let Some(after) = text.strip_prefix('.') else {
        return Ok((PRECISION, text));
    };
    let length = after.bytes().take_while(u8::is_ascii_digit).count();
    let (digits, after) = after.split_at(length);
    match digits.parse() {
        Ok(precision) if precision <= MAX_PRECISION => Ok((precision, after)),
        _ => Err(EvalError::error("unable to parse precision")),
    }
}

fn clause(
    verb: char,
    precision: usize,
    value: &Value<'_>,
    meter: &Meter,
) -> Result<String, EvalError> {
    let type_error = |names: &str, accepted_types: &str| {
        let found = value.type_name();
        Err(EvalError::Error(format!(
            "error during formatting: {names} clause can only be used on {accepted_types}, was given {found}"
        )))
    };
    let number = match value {
        Value::Double(number) => Some(*number),
        Value::String(text) => match &**text {
            "NaN" => Some(f64::NAN),
            "Infinity" => Some(f64::INFINITY),
            "-Infinity" => Some(f64::NEG_INFINITY),
            _ => None,
        },
        _ => None,
    };
    Ok(match (verb, value, number) {
        ('s', ..) => return format_as_string(value, meter),
        ('d', Value::Int(number), _) => number.to_string(),
        ('d', Value::Uint(number), _) => number.to_string(),
        ('d', ..) => return type_error("decimal", "integers"),
        ('f', _, Some(number)) => group_thousands(&format!("{number:.precision$}")),
        ('f', ..) => return type_error("fixed-point", "doubles"),
        ('e', _, Some(number)) => scientific(number, precision),
        ('e', ..) => return type_error("scientific", "doubles"),
        ('b', Value::Int(number), _) => signed(*number, |size| format!("{size:b}")),
        ('b', Value::Uint(number), _) => format!("{number:b}"),
        ('b', Value::Bool(value), _) => u8::from(*value).to_string(),
        ('b', ..) => return type_error("binary", "integers and bools"),
        ('o', Value::Int(number), _) => signed(*number, |size| format!("{size:o}")),
        ('o', Value::Uint(number), _) => format!("{number:o}"),
        ('o', ..) => return type_error("octal", "integers"),
        ('x' | 'X', ..) => {
            let formatted = match value {
                Value::Int(number) => signed(*number, |size| format!("{size:x}")),
                Value::Uint(number) => format!("{number:x}"),
                Value::String(text) => hexadecimal(text.as_bytes()),
                Value::Bytes(bytes) => hexadecimal(bytes),
                _ => return type_error("hex", "integers, byte buffers, and strings"),
            };
            if verb == 'X' {
                formatted.to_uppercase()
            } else {
                formatted
            }
        }
        _ => {
            return Err(EvalError::Error(format!(
                "unrecognized formatting clause \"{verb}\""
            )));
        }
    })
}

fn signed(number: i64, show: impl Fn(u64) -> String) -> String {
    let sign = if number < 0 { "-" } else { "" };
    format!("{sign}{}", show(number.unsigned_abs()))
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut out, byte| {
        // Writing to a `String` cannot fail.
        let _ = write!(out, "{byte:02x}");
        out
    })
}

/// Inserts thousands separators into the integer part of a formatted number.
fn group_thousands(formatted: &str) -> String {
    let (sign, size) = match formatted.strip_prefix('-') {
        Some(size) => ("-", size),
        None => ("", formatted),
    };
    match size {
        "inf" => return format!("{sign}∞"),
        "NaN" => return size.to_owned(),
        _ => {}
    }
    let integer_len = size.split('.').next().unwrap_or_default().len();
    let mut out = sign.to_owned();
    for (index, letter) in size.chars().enumerate() {
        if index > 0 && index < integer_len && (integer_len - index).is_multiple_of(3) {
            out.push(',');
        }
        out.push(letter);
    }
    out
}

/// Formats a number in scientific notation, such as `1.052033 × 10⁰³`.
fn scientific(number: f64, precision: usize) -> String {
    if !number.is_finite() {
        return group_thousands(&format!("{number}"));
    }
    let formatted = format!("{number:.precision$e}");
    let (digits, exponent) = formatted.split_once('e').unwrap_or((&formatted, "0"));
    let (sign, exponent) = match exponent.strip_prefix('-') {
        Some(exponent) => ("⁻", exponent),
        None => ("", exponent),
    };
    let superscript = |digit: char| {
        let index = digit.to_digit(10).unwrap_or(0) as usize;
        "⁰¹²³⁴⁵⁶⁷⁸⁹".chars().nth(index).unwrap_or(digit)
    };
    let exponent: String = format!("{exponent:0>2}").chars().map(superscript).collect();
    format!("{digits} × 10{sign}{exponent}")
}

fn format_as_string(value: &Value<'_>, meter: &Meter) -> Result<String, EvalError> {
    match value {
        Value::Null => Ok("null".to_owned()),
        Value::List(list) => {
            let items: Result<Vec<String>, EvalError> = list.all()?.iter().map(|item| format_as_literal(item, meter)).collect();
            Ok(format!("[{}]", items?.join(", ")))
        }
        Value::Map(map) => {
            let mut entries = Vec::new();
            for key in map.keys() {
                let found = map.find(&key)?.unwrap_or(Value::Null);
                entries.push(format!("{}:{}", format_as_literal(&key, meter)?, format_as_literal(&found, meter)?));
            }
            entries.sort();
            Ok(format!("{{{}}}", entries.join(", ")))
        }
        _ => to_string::text(value).ok_or_else(|| {
            let found = value.type_name();
            EvalError::Error(format!(
                "error during formatting: string clause can only be used on strings, bools, bytes, ints, doubles, maps, \
                 lists, types, durations, and timestamps, was given {found}"
            ))
        }),
    }
}

/// Formats an element of a list or map as a CEL literal.
fn format_as_literal(value: &Value<'_>, meter: &Meter) -> Result<String, EvalError> {
    // Charge the output against the allocation limit. A nested list can refer to the same item many times, so a value
    // that was cheap to build can produce an exponentially long string.
    meter.allocate_items(1)?;
    let formatted = format_as_string(value, meter)?;
    meter.allocate(formatted.len())?;
    Ok(match value {
        Value::String(_) => format!("{formatted:?}"),
        Value::Bytes(_) => format!("b{formatted:?}"),
        Value::Timestamp(_) => format!("timestamp({formatted:?})"),
        Value::Duration(_) => format!("duration({formatted:?})"),
        Value::Double(number) if number.is_finite() => format!("{number:.PRECISION$}"),
        Value::Double(_) => format!("{formatted:?}"),
        _ => formatted,
    })
}
