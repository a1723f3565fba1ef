//! The types of scalars in the core schema of YAML 1.2, with two additions: `0b` starts a binary integer, and digits
//! with a leading zero, such as `0755`, are a string.

use serde::de::{Error as _, Unexpected, Visitor};

use crate::Error;

/// The expansion of the tag handle `!!`.
pub(crate) const STANDARD_TAG_PREFIX: &str = "tag:yaml.org,2002:";
const SIGNS: [char; 2] = ['+', '-'];

pub(crate) enum Scalar<'a> {
    Null,
    Bool(bool),
    Unsigned(u128),
    Negative(i128),
    Float(f64),
    String(&'a str),
}

impl<'a> Scalar<'a> {
    /// Returns the meaning of unquoted text.
    pub fn of_plain(text: &'a str) -> Scalar<'a> {
        if text.is_empty() || is_null(text) {
            return Scalar::Null;
        }
        if has_leading_zero(text) {
            return Scalar::String(text);
        }
        parse_bool(text)
            .or_else(|| parse_integer(text))
            .or_else(|| parse_float(text))
            .unwrap_or(Scalar::String(text))
    }

    /// Returns the meaning of text with a standard tag, such as `!!int`. Other types are strings.
    pub fn of_type(text: &'a str, type_name: &str) -> Result<Scalar<'a>, Error> {
        let (scalar, expected) = match type_name {
            "null" => (is_null(text).then_some(Scalar::Null), "null"),
            "bool" => (parse_bool(text), "a boolean"),
            "int" => (parse_integer(text), "an integer"),
            "float" => (parse_float(text), "a float"),
            _ => return Ok(Scalar::String(text)),
        };
        scalar.ok_or_else(|| Error::invalid_value(Unexpected::Str(text), &expected))
    }

    pub fn visit<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Scalar::Null => visitor.visit_unit(),
            Scalar::Bool(boolean) => visitor.visit_bool(boolean),
            Scalar::Unsigned(integer) => match u64::try_from(integer) {
                Ok(integer) => visitor.visit_u64(integer),
                Err(_) => visitor.visit_u128(integer),
            },
            Scalar::Negative(integer) => match i64::try_from(integer) {
                Ok(integer) => visitor.visit_i64(integer),
                Err(_) => visitor.visit_i128(integer),
            },
            Scalar::Float(float) => visitor.visit_f64(float),
            Scalar::String(text) => visitor.visit_str(text),
        }
    }
}

/// Returns true for digits that YAML 1.1 reads as an octal number, and YAML 1.2 as a decimal one.
pub(crate) fn has_leading_zero(text: &str) -> bool {
    let digits = text.strip_prefix(SIGNS).unwrap_or(text);
    digits.len() > 1 && digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_null(text: &str) -> bool {
    matches!(text, "~" | "null" | "Null" | "NULL")
}

pub(crate) fn parse_bool(text: &str) -> Option<Scalar<'_>> {
    match text {
        "true" | "True" | "TRUE" => Some(Scalar::Bool(true)),
        "false" | "False" | "FALSE" => Some(Scalar::Bool(false)),
        _ => None,
    }
}

pub(crate) fn parse_integer(text: &str) -> Option<Scalar<'_>> {
    let unsigned = text.strip_prefix(SIGNS).unwrap_or(text);
    let (radix, digits) = match unsigned.split_at_checked(2) {
        Some(("0x", digits)) => (16, digits),
        Some(("0o", digits)) => (8, digits),
        Some(("0b", digits)) => (2, digits),
        _ => (10, unsigned),
    };
    if digits.starts_with(SIGNS) || has_leading_zero(text) {
        return None;
    }

    let magnitude = u128::from_str_radix(digits, radix).ok()?;
    if text.starts_with('-') {
        0_i128.checked_sub_unsigned(magnitude).map(Scalar::Negative)
    } else {
        Some(Scalar::Unsigned(magnitude))
    }
}

pub(crate) fn parse_float(text: &str) -> Option<Scalar<'_>> {
    let float = match text {
        ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF" => f64::INFINITY,
        "-.inf" | "-.Inf" | "-.INF" => f64::NEG_INFINITY,
        ".nan" | ".NaN" | ".NAN" => f64::NAN,
        _ => text.parse().ok().filter(|float: &f64| float.is_finite())?,
    };
    Some(Scalar::Float(float))
}
