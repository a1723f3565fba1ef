//! CEL runtime values, and their conversion from and to JSON.

use std::cmp::Ordering;
use std::net::IpAddr;
use std::ops::Deref;
use std::rc::Rc;

use base64::Engine;
use jiff::Timestamp;
use serde_json::Value as Json;
use trireme_cidr::Cidr;
use trireme_formats::quantity::Quantity;
use trireme_formats::time;
use trireme_formats::uri::Uri;

use super::authorization::AuthzCheck;
use super::collection::{List, Map};
use super::meter::{BYTES_PER_STEP, EvalError, Meter};
use super::named_format::NamedFormat;
use super::shape::{ANY_MAP, Shape, ShapeKind};
use super::version::Version;

pub type EvalResult<'a> = Result<Value<'a>, EvalError>;

/// A string that is borrowed from the input data or the program, or created during evaluation.
#[derive(Clone, Debug)]
pub enum CelString<'a> {
    Borrowed(&'a str),
    Owned(Rc<str>),
}

impl Deref for CelString<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            CelString::Borrowed(text) => text,
            CelString::Owned(text) => text,
        }
    }
}

impl PartialEq for CelString<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for CelString<'_> {}

impl PartialOrd for CelString<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for CelString<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(&**other)
    }
}

#[derive(Clone, Debug)]
pub enum Value<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(CelString<'a>),
    Bytes(Rc<[u8]>),
    /// A duration in nanoseconds.
    Duration(i64),
    Timestamp(Timestamp),
    List(List<'a>),
    Map(Map<'a>),
    Optional(Option<Rc<Value<'a>>>),
    Type(&'static str),
    Quantity(Quantity),
    Url(Rc<Uri>),
    Ip(IpAddr),
    Cidr(Cidr),
    Version(Rc<Version>),
    Format(&'static NamedFormat),
    /// An authorization check of the `authorizer` library.
    AuthzCheck(Rc<AuthzCheck<'a>>),
}

/// A normalized map key. Numbers with the same value are equal regardless of their type.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key<'a> {
    Bool(bool),
    Number(i128),
    String(CelString<'a>),
}

impl<'a> Value<'a> {
    pub fn text(text: impl Into<Rc<str>>) -> Value<'a> {
        Value::String(CelString::Owned(text.into()))
    }

    pub fn list(items: Vec<Value<'a>>) -> Value<'a> {
        Value::List(List::atomic(items))
    }

    pub fn some(value: Value<'a>) -> Value<'a> {
        Value::Optional(Some(Rc::new(value)))
    }

    /// Converts JSON according to its schema. JSON that does not match the schema is unexpected and returns an error,
    /// because rules are only evaluated on objects that passed schema validation.
    pub fn from_json(json: &'a Json, shape: &'a Shape) -> EvalResult<'a> {
        let mismatch = |expected: &str| {
            Err(EvalError::Error(format!(
                "invalid data, expected {expected}"
            )))
        };
        if json.is_null() {
            return if shape.nullable {
                Ok(Value::Null)
            } else {
                Err(EvalError::error(
                    "invalid data, got null for schema with nullable=false",
                ))
            };
        }

        let text = |text: &'a str| Value::String(CelString::Borrowed(text));
        Ok(match (&shape.kind, json) {
            (ShapeKind::Any, json) => Value::wrap_untyped_json(json),
            (ShapeKind::IntOrString | ShapeKind::String, Json::String(raw)) => text(raw),
            (ShapeKind::IntOrString | ShapeKind::Int, Json::Number(number)) => {
                match json_integer(number) {
                    Some(number) => Value::Int(number),
                    None => return mismatch("int"),
                }
            }
            (ShapeKind::Double, Json::Number(number)) => {
                Value::Double(number.as_f64().unwrap_or(0.0))
            }
            (ShapeKind::Bool, Json::Bool(raw)) => Value::Bool(*raw),
            (ShapeKind::Bytes, Json::String(raw)) => {
                let read = base64::engine::general_purpose::STANDARD.decode(raw);
                let bytes = read.map_err(|error| {
                    EvalError::Error(format!("Invalid byte formatted string {raw}: {error}"))
                })?;
                Value::Bytes(bytes.into())
            }
            (ShapeKind::Duration, Json::String(raw)) => match time::duration(raw) {
                Some(nanos) => Value::Duration(nanos),
                None => return mismatch("a duration"),
            },
            (ShapeKind::Date | ShapeKind::Timestamp, Json::String(raw)) => {
                match time::timestamp(raw) {
                    Some(time) => Value::Timestamp(time),
                    None => return mismatch("a time"),
                }
            }
            (ShapeKind::Quantity, Json::String(raw)) => match Quantity::parse(raw) {
                Ok(amount) => Value::Quantity(amount),
                Err(_) => return mismatch("a quantity"),
            },
            (ShapeKind::Attribute, Json::Object(raw)) => match json["version"].as_str() {
                Some(raw) => Value::Version(Rc::new(Version::parse(raw)?)),
                None => raw
                    .values()
                    .next()
                    .map_or(Value::Null, Value::wrap_untyped_json),
            },
            (ShapeKind::List(items, merge), Json::Array(raw)) => {
                Value::List(List::from_json(raw, items, merge))
            }
            (ShapeKind::Map(_) | ShapeKind::Object(_), Json::Object(raw)) => {
                Value::Map(Map::Borrowed(raw, shape))
            }
            _ => return mismatch("a value of the type of its schema"),
        })
    }

    /// Converts JSON that has no schema into a CEL value. Arrays and objects are borrowed, and their elements are
    /// converted only when they are read.
    pub fn wrap_untyped_json(json: &'a Json) -> Value<'a> {
        match json {
            Json::Null => Value::Null,
            Json::Bool(raw) => Value::Bool(*raw),
            Json::String(raw) => Value::String(CelString::Borrowed(raw)),
            Json::Number(number) => match number.as_i64() {
                Some(number) => Value::Int(number),
                None => Value::Double(number.as_f64().unwrap_or(0.0)),
            },
            Json::Array(raw) => Value::List(List::untyped(raw)),
            Json::Object(raw) => Value::Map(Map::Borrowed(raw, &ANY_MAP)),
        }
    }

    /// Converts the value to JSON. Fails for a type that has no JSON representation.
    pub fn to_json(&self) -> Result<Json, EvalError> {
        self.to_json_within(&Meter::new(0))
    }

    /// Converts the value to JSON within the allocation limit. The limit is needed because a nested list can refer to
    /// the same item many times, so a value that was cheap to build can be exponentially large as JSON.
    fn to_json_within(&self, meter: &Meter) -> Result<Json, EvalError> {
        meter.allocate_items(1)?;
        match self {
            Value::String(text) => meter.allocate(text.len())?,
            Value::Bytes(bytes) => meter.allocate(bytes.len())?,
            _ => {}
        }

        // 2^53: above this value, a double cannot represent every integer.
        const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;
        Ok(match self {
            Value::Null | Value::Optional(None) => Json::Null,
            Value::Optional(Some(value)) => value.to_json_within(meter)?,
            Value::Bool(value) => (*value).into(),
            Value::Int(number) => (*number).into(),
            Value::Uint(number) => (*number).into(),
            Value::Double(number) if number.fract() == 0.0 && number.abs() < MAX_EXACT_INTEGER => {
                (*number as i64).into()
            }
            Value::Double(number) => (*number).into(),
            Value::String(text) => Json::String(String::from(&**text)),
            Value::Bytes(bytes) => base64::engine::general_purpose::STANDARD
                .encode(bytes)
                .into(),
            Value::Timestamp(time) => time.to_string().into(),
            Value::Duration(nanos) => format!("{}s", *nanos as f64 / 1e9).into(),
            Value::List(list) => {
                let items = list.all()?;
                Json::Array(
                    items
                        .iter()
                        .map(|item| item.to_json_within(meter))
                        .collect::<Result<_, _>>()?,
                )
            }
            Value::Map(Map::Borrowed(map, _)) => Json::Object((*map).clone()),
            Value::Map(Map::Owned(entries)) => {
                let mut map = serde_json::Map::new();
                for (key, value) in entries.values() {
                    let Value::String(key) = key else {
                        let found = key.type_name();
                        return Err(EvalError::Error(format!(
                            "failed to convert a map to JSON: unsupported key type {found}"
                        )));
                    };
                    map.insert(String::from(&**key), value.to_json_within(meter)?);
                }
                Json::Object(map)
            }
            other => {
                let found = other.type_name();
                return Err(EvalError::Error(format!(
                    "a value of type {found} cannot be converted to JSON"
                )));
            }
        })
    }

    /// Returns the name of the type, as `type(x)` reports it.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Null => "null_type",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Double(_) => "double",
            Value::String(_) => "string",
            Value::Bytes(_) => "bytes",
            Value::Duration(_) => "google.protobuf.Duration",
            Value::Timestamp(_) => "google.protobuf.Timestamp",
            Value::List(_) => "list",
            Value::Map(_) => "map",
            Value::Optional(_) => "optional_type",
            Value::Type(_) => "type",
            Value::Quantity(_) => "kubernetes.Quantity",
            Value::Url(_) => "kubernetes.URL",
            Value::Ip(_) => "net.IP",
            Value::Cidr(_) => "net.CIDR",
            Value::Version(_) => "kubernetes.Semver",
            Value::Format(_) => "kubernetes.NamedFormat",
            Value::AuthzCheck(check) => check.type_name(),
        }
    }

    /// Returns the number of characters, bytes, items or entries, or 1 for a value that has no size.
    pub fn size(&self) -> u64 {
        match self {
            Value::String(text) => text.chars().count() as u64,
            Value::Bytes(bytes) => bytes.len() as u64,
            Value::List(list) => list.len() as u64,
            Value::Map(map) => map.len() as u64,
            Value::Optional(Some(value)) => value.size(),
            // The size of an IP address is its length in bytes.
            Value::Ip(IpAddr::V4(_)) => 4,
            Value::Ip(IpAddr::V6(_)) => 16,
            Value::Cidr(cidr) => u64::from(cidr.prefix()).div_ceil(8),
            _ => 1,
        }
    }

    pub fn key(&self) -> Option<Key<'a>> {
        match self {
            Value::Bool(key) => Some(Key::Bool(*key)),
            Value::Int(key) => Some(Key::Number(i128::from(*key))),
            Value::Uint(key) => Some(Key::Number(i128::from(*key))),
            Value::Double(key) if key.fract() == 0.0 => Some(Key::Number(*key as i128)),
            Value::String(key) => Some(Key::String(key.clone())),
            _ => None,
        }
    }

    /// Compares two values. Returns `None` if they cannot be ordered.
    pub fn compare(&self, other: &Value<'_>) -> Option<Ordering> {
        match (self, other) {
            (Value::Bool(one), Value::Bool(other)) => Some(one.cmp(other)),
            (Value::String(one), Value::String(other)) => Some((**one).cmp(&**other)),
            (Value::Bytes(one), Value::Bytes(other)) => Some(one.cmp(other)),
            (Value::Duration(one), Value::Duration(other)) => Some(one.cmp(other)),
            (Value::Timestamp(one), Value::Timestamp(other)) => Some(one.cmp(other)),
            (Value::Double(one), Value::Double(other)) => one.partial_cmp(other),
            (Value::Double(one), _) => other
                .integer()
                .and_then(|other| compare_double_to_int(*one, other)),
            (_, Value::Double(other)) => self
                .integer()
                .and_then(|one| compare_double_to_int(*other, one))
                .map(Ordering::reverse),
            _ => Some(self.integer()?.cmp(&other.integer()?)),
        }
    }

    fn integer(&self) -> Option<i128> {
        match self {
            Value::Int(number) => Some(i128::from(*number)),
            Value::Uint(number) => Some(i128::from(*number)),
            _ => None,
        }
    }

    /// Returns true if two values are equal. Values of different types are unequal, except for numbers.
    pub fn equals(&self, other: &Value<'a>, meter: &Meter) -> Result<bool, EvalError> {
        meter.work(1)?;
        Ok(match (self, other) {
            (Value::Null, Value::Null) => true,
            (Value::String(one), Value::String(other)) => {
                meter.work((one.len().min(other.len()) / BYTES_PER_STEP) as u64)?;
                one == other
            }
            (Value::List(one), Value::List(other)) => one.equals(other, meter)?,
            (Value::Map(one), Value::Map(other)) => one.equals(other, meter)?,
            (Value::Optional(one), Value::Optional(other)) => match (one, other) {
                (Some(one), Some(other)) => one.equals(other, meter)?,
                (one, other) => one.is_none() && other.is_none(),
            },
            (Value::Type(one), Value::Type(other)) => one == other,
            (Value::Quantity(one), Value::Quantity(other)) => one == other,
            (Value::Url(one), Value::Url(other)) => one == other,
            (Value::Ip(one), Value::Ip(other)) => one == other,
            (Value::Cidr(one), Value::Cidr(other)) => one == other,
            (Value::Version(one), Value::Version(other)) => one == other,
            (Value::Format(one), Value::Format(other)) => one.name == other.name,
            _ => self.compare(other) == Some(Ordering::Equal),
        })
    }
}

/// Returns a JSON number as an integer if it has no fractional part, regardless of its notation.
fn json_integer(number: &serde_json::Number) -> Option<i64> {
    number.as_i64().or_else(|| {
        let number = number.as_f64()?;
        let fits = number.fract() == 0.0 && number.abs() < i64::MAX as f64;
        fits.then_some(number as i64)
    })
}

/// Compares a double with an integer exactly, without rounding the integer.
fn compare_double_to_int(one: f64, other: i128) -> Option<Ordering> {
    if one.is_nan() {
        return None;
    }
    // The cast saturates at the bounds of `i128`, which lie beyond every CEL integer.
    Some((one.floor() as i128).cmp(&other).then_with(|| {
        if one.fract() == 0.0 {
            Ordering::Equal
        } else {
            Ordering::Greater
        }
    }))
}
