//! The types of scalars, as version 2 of go-yaml resolves them, and their JSON form.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::general_purpose::{GeneralPurpose, PAD};
use serde_json::{Number, Value};

use super::error::Problem;
use crate::libyaml::Style;
use crate::scalar::STANDARD_TAG_PREFIX;

const MERGE_KEY: &str = "<<";

pub(super) enum Scalar {
    Null,
    Bool(bool),
    Integer(i64),
    /// An integer above `i64::MAX`.
    LargeInteger(u64),
    Float(f64),
    String(String),
    MergeKey,
}

impl Scalar {
    /// Determines a scalar's type. `tag` is empty if the scalar has none.
    pub fn resolve(text: &str, style: Style, tag: &str) -> Result<Scalar, Problem> {
        let string = || Scalar::String(text.to_owned());
        if tag.is_empty() && style == Style::Plain {
            return Ok(Scalar::non_string(text).unwrap_or_else(string));
        }

        let type_name = tag.strip_prefix(STANDARD_TAG_PREFIX).unwrap_or_default();
        match type_name {
            "null" | "bool" | "int" | "float" => Scalar::of_type(text, type_name),
            "binary" => decode_binary(text).map(Scalar::String),
            _ if text == MERGE_KEY && (type_name == "merge" || tag == "!") => Ok(Scalar::MergeKey),
            _ => Ok(string()),
        }
    }

    /// Returns the meaning of unquoted text, or `None` if it is a string.
    pub fn non_string(text: &str) -> Option<Scalar> {
        match text {
            "" | "~" | "null" | "Null" | "NULL" => Some(Scalar::Null),
            "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "y" | "Y" | "on" | "On" | "ON" => {
                Some(Scalar::Bool(true))
            }
            "false" | "False" | "FALSE" | "no" | "No" | "NO" | "n" | "N" | "off" | "Off"
            | "OFF" => Some(Scalar::Bool(false)),
            ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => {
                Some(Scalar::Float(f64::INFINITY))
            }
            "-.inf" | "-.Inf" | "-.INF" => Some(Scalar::Float(f64::NEG_INFINITY)),
            ".nan" | ".NaN" | ".NAN" => Some(Scalar::Float(f64::NAN)),
            MERGE_KEY => Some(Scalar::MergeKey),
            _ => parse_number(text),
        }
    }

    fn of_type(text: &str, type_name: &str) -> Result<Scalar, Problem> {
        let scalar = Scalar::non_string(text).ok_or(Problem::TagMismatch)?;
        match (type_name, &scalar) {
            ("float", Scalar::Integer(integer)) => Ok(Scalar::Float(*integer as f64)),
            ("null", Scalar::Null)
            | ("bool", Scalar::Bool(_))
            | ("int", Scalar::Integer(_) | Scalar::LargeInteger(_))
            | ("float", Scalar::Float(_)) => Ok(scalar),
            _ => Err(Problem::TagMismatch),
        }
    }

    pub fn to_value(&self) -> Result<Value, Problem> {
        let number = |float| {
            json_number(float)
                .map(Value::Number)
                .ok_or(Problem::NotFinite)
        };
        match self {
            Scalar::Null => Ok(Value::Null),
            Scalar::Bool(boolean) => Ok(Value::Bool(*boolean)),
            Scalar::Integer(integer) => Ok(Value::from(*integer)),
            Scalar::LargeInteger(integer) => number(*integer as f64),
            Scalar::Float(float) => number(*float),
            Scalar::String(text) => Ok(Value::from(text.as_str())),
            Scalar::MergeKey => Ok(Value::from(MERGE_KEY)),
        }
    }

    /// Returns the scalar as the name of a JSON field, or `None` if it cannot be one.
    pub fn to_key(&self) -> Option<String> {
        match self {
            Scalar::Null | Scalar::LargeInteger(_) => None,
            Scalar::Bool(boolean) => Some(boolean.to_string()),
            Scalar::Integer(integer) => Some(integer.to_string()),
            Scalar::Float(float) => float_key(*float as f32),
            Scalar::String(text) => Some(text.clone()),
            Scalar::MergeKey => Some(MERGE_KEY.to_owned()),
        }
    }
}

/// Returns a float as kubectl sends it: `3.0` and `1e3` become integers. Returns `None` for infinity and NaN.
pub fn json_number(float: f64) -> Option<Number> {
    // Go prints the shortest digits that identify the float. Above 2^53, a cast would give other digits.
    let integer = float.to_string().parse().ok().and_then(Number::from_i128);
    integer.or_else(|| Number::from_f64(float))
}

fn parse_number(text: &str) -> Option<Scalar> {
    let may_be_number = match text.bytes().next()? {
        b'0'..=b'9' | b'+' | b'-' => true,
        b'.' => underscores_separate_digits(text),
        _ => false,
    };
    if !may_be_number {
        return None;
    }

    let text = text.replace('_', "");
    // Digits that are not octal, such as `089`, or that overflow an integer, are a decimal float.
    parse_integer(&text).or_else(|| {
        let float: f64 = text.parse().ok()?;
        float.is_finite().then_some(Scalar::Float(float))
    })
}

fn underscores_separate_digits(text: &str) -> bool {
    let is_digit = |character: char| character.is_ascii_digit();
    text.match_indices('_').all(|(offset, _)| {
        text[..offset].ends_with(is_digit) && text[offset + 1..].starts_with(is_digit)
    })
}

fn parse_integer(text: &str) -> Option<Scalar> {
    const SIGNS: [char; 2] = ['+', '-'];
    let unsigned = text.strip_prefix(SIGNS).unwrap_or(text);
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    // go-yaml accepts a sign after the prefix only in the form `0b-1`.
    if digits.starts_with(SIGNS) && !text.starts_with("0b") {
        return None;
    }

    let magnitude = i128::from_str_radix(digits, radix).ok()?;
    let integer = if text.starts_with('-') {
        -magnitude
    } else {
        magnitude
    };
    match i64::try_from(integer) {
        Ok(integer) => Some(Scalar::Integer(integer)),
        Err(_) if text.contains(SIGNS) => None,
        Err(_) => u64::try_from(integer).ok().map(Scalar::LargeInteger),
    }
}

/// Formats a key like Go's `%g` with single precision, and with YAML's names for infinity and NaN.
fn float_key(float: f32) -> Option<String> {
    match float {
        f32::INFINITY => return Some(".inf".to_owned()),
        f32::NEG_INFINITY => return Some("-.inf".to_owned()),
        _ if float.is_nan() => return Some(".nan".to_owned()),
        _ => {}
    }

    let scientific = format!("{float:e}");
    let (mantissa, exponent) = scientific.split_once('e')?;
    match exponent.parse::<i32>().ok()? {
        -4..6 => Some(float.to_string()),
        exponent => Some(format!("{mantissa}e{exponent:+03}")),
    }
}

/// Decodes a `!!binary` value. As in Go's JSON encoder, each byte that is not UTF-8 becomes U+FFFD.
fn decode_binary(text: &str) -> Result<String, Problem> {
    const BASE64: GeneralPurpose =
        GeneralPurpose::new(&STANDARD, PAD.with_decode_allow_trailing_bits(true));
    let bytes = BASE64
        .decode(text.replace(['\r', '\n'], ""))
        .map_err(|_| Problem::InvalidBase64)?;

    let mut decoded = String::new();
    for chunk in bytes.utf8_chunks() {
        decoded.push_str(chunk.valid());
        decoded.extend(chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER));
    }
    Ok(decoded)
}
