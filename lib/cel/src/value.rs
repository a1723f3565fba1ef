//! Values while an expression is evaluated: JSON as its shape says, and what is made of it.

use std::cmp::Ordering;
use std::net::IpAddr;
use std::ops::Deref;
use std::rc::Rc;

use base64::Engine;
use jiff::Timestamp;
use serde_json::Value as Json;
use trireme_formats::quantity::Quantity;
use trireme_formats::time;

use super::collection::{List, Map};
use super::library::{Cidr, NamedFormat, Question, Url, Version};
use super::meter::{Fault, Meter, TEXT_STEP};
use super::shape::{ANY_MAP, Form, Shape};

pub type Answer<'a> = Result<Value<'a>, Fault>;

/// Text of the data, of the program, or made on the way.
#[derive(Clone, Debug)]
pub enum Text<'a> {
    Given(&'a str),
    Made(Rc<str>),
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Text::Given(text) => text,
            Text::Made(text) => text,
        }
    }
}

impl PartialEq for Text<'_> {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Text<'_> {}

impl PartialOrd for Text<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Text<'_> {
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
    Text(Text<'a>),
    Bytes(Rc<[u8]>),
    /// Nanoseconds.
    Duration(i64),
    Timestamp(Timestamp),
    List(List<'a>),
    Map(Map<'a>),
    Optional(Option<Rc<Value<'a>>>),
    Type(&'static str),
    Quantity(Quantity),
    Url(Rc<Url>),
    Ip(IpAddr),
    Cidr(Cidr),
    Version(Rc<Version>),
    Format(&'static NamedFormat),
    /// What is asked about somebody's permissions.
    Question(Rc<Question<'a>>),
}

/// A key of a map. Numbers are equal whatever their types are.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key<'a> {
    Bool(bool),
    Number(i128),
    Text(Text<'a>),
}

impl<'a> Value<'a> {
    pub fn text(text: impl Into<Rc<str>>) -> Value<'a> {
        Value::Text(Text::Made(text.into()))
    }

    pub fn list(items: Vec<Value<'a>>) -> Value<'a> {
        Value::List(List::whole(items))
    }

    pub fn some(value: Value<'a>) -> Value<'a> {
        Value::Optional(Some(Rc::new(value)))
    }

    /// Reads JSON as its shape says. What does not fit is an error: rules are evaluated on checked objects only.
    pub fn read(json: &'a Json, shape: &'a Shape) -> Answer<'a> {
        let wrong = |wanted: &str| Err(Fault::Error(format!("invalid data, expected {wanted}")));
        if json.is_null() {
            return if shape.nullable {
                Ok(Value::Null)
            } else {
                Err(Fault::error(
                    "invalid data, got null for schema with nullable=false",
                ))
            };
        }
        let text = |text: &'a str| Value::Text(Text::Given(text));
        Ok(match (&shape.form, json) {
            (Form::Any, json) => Value::plain(json),
            (Form::IntOrText | Form::Text, Json::String(given)) => text(given),
            (Form::IntOrText | Form::Int, Json::Number(number)) => match whole(number) {
                Some(number) => Value::Int(number),
                None => return wrong("int"),
            },
            (Form::Double, Json::Number(number)) => Value::Double(number.as_f64().unwrap_or(0.0)),
            (Form::Bool, Json::Bool(given)) => Value::Bool(*given),
            (Form::Bytes, Json::String(given)) => {
                let read = base64::engine::general_purpose::STANDARD.decode(given);
                let bytes = read.map_err(|error| {
                    Fault::Error(format!("Invalid byte formatted string {given}: {error}"))
                })?;
                Value::Bytes(bytes.into())
            }
            (Form::Duration, Json::String(given)) => match time::duration(given) {
                Some(nanos) => Value::Duration(nanos),
                None => return wrong("a duration"),
            },
            (Form::Date | Form::Timestamp, Json::String(given)) => match time::timestamp(given) {
                Some(time) => Value::Timestamp(time),
                None => return wrong("a time"),
            },
            (Form::Quantity, Json::String(given)) => match Quantity::parse(given) {
                Ok(amount) => Value::Quantity(amount),
                Err(_) => return wrong("a quantity"),
            },
            (Form::Attribute, Json::Object(given)) => match json["version"].as_str() {
                Some(given) => Value::Version(Rc::new(Version::parse(given)?)),
                None => given.values().next().map_or(Value::Null, Value::plain),
            },
            (Form::List(items, merge), Json::Array(given)) => {
                Value::List(List::given(given, items, merge))
            }
            (Form::Map(_) | Form::Object(_), Json::Object(given)) => {
                Value::Map(Map::Given(given, shape))
            }
            _ => return wrong("a value of the type of its schema"),
        })
    }

    /// Reads JSON of which no schema says anything.
    pub fn plain(json: &'a Json) -> Value<'a> {
        match json {
            Json::Null => Value::Null,
            Json::Bool(given) => Value::Bool(*given),
            Json::String(given) => Value::Text(Text::Given(given)),
            Json::Number(number) => match number.as_i64() {
                Some(number) => Value::Int(number),
                None => Value::Double(number.as_f64().unwrap_or(0.0)),
            },
            Json::Array(given) => Value::List(List::plain(given)),
            Json::Object(given) => Value::Map(Map::Given(given, &ANY_MAP)),
        }
    }

    /// As JSON has it. The error names a type that has no form there.
    pub fn to_json(&self) -> Result<Json, Fault> {
        self.to_json_within(&Meter::new(0))
    }

    /// Lists can share their items, so a cheap value can be exponentially large as JSON.
    fn to_json_within(&self, meter: &Meter) -> Result<Json, Fault> {
        meter.make_items(1)?;
        match self {
            Value::Text(text) => meter.make(text.len())?,
            Value::Bytes(bytes) => meter.make(bytes.len())?,
            _ => {}
        }
        // Larger ones have no exact neighbours.
        const WHOLE_MAX: f64 = 9_007_199_254_740_992.0;
        Ok(match self {
            Value::Null | Value::Optional(None) => Json::Null,
            Value::Optional(Some(value)) => value.to_json_within(meter)?,
            Value::Bool(value) => (*value).into(),
            Value::Int(number) => (*number).into(),
            Value::Uint(number) => (*number).into(),
            Value::Double(number) if number.fract() == 0.0 && number.abs() < WHOLE_MAX => {
                (*number as i64).into()
            }
            Value::Double(number) => (*number).into(),
            Value::Text(text) => Json::String(String::from(&**text)),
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
                        .map(|it| it.to_json_within(meter))
                        .collect::<Result<_, _>>()?,
                )
            }
            Value::Map(Map::Given(map, _)) => Json::Object((*map).clone()),
            Value::Map(Map::Made(entries)) => {
                let mut map = serde_json::Map::new();
                for (key, value) in entries.values() {
                    let Value::Text(key) = key else {
                        let found = key.type_name();
                        return Err(Fault::Error(format!("{found} is no key in JSON")));
                    };
                    map.insert(String::from(&**key), value.to_json_within(meter)?);
                }
                Json::Object(map)
            }
            other => {
                let found = other.type_name();
                return Err(Fault::Error(format!("{found} has no form in JSON")));
            }
        })
    }

    /// What `type(x)` gives.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Null => "null_type",
            Value::Bool(_) => "bool",
            Value::Int(_) => "int",
            Value::Uint(_) => "uint",
            Value::Double(_) => "double",
            Value::Text(_) => "string",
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
            Value::Question(question) => question.type_name(),
        }
    }

    /// Characters, bytes, items or entries; 1 for everything without a size.
    pub fn size(&self) -> u64 {
        match self {
            Value::Text(text) => text.chars().count() as u64,
            Value::Bytes(bytes) => bytes.len() as u64,
            Value::List(list) => list.len() as u64,
            Value::Map(map) => map.len() as u64,
            Value::Optional(Some(value)) => value.size(),
            // The bytes of the address.
            Value::Ip(IpAddr::V4(_)) => 4,
            Value::Ip(IpAddr::V6(_)) => 16,
            Value::Cidr(cidr) => u64::from(cidr.bits).div_ceil(8),
            _ => 1,
        }
    }

    pub fn key(&self) -> Option<Key<'a>> {
        match self {
            Value::Bool(key) => Some(Key::Bool(*key)),
            Value::Int(key) => Some(Key::Number(i128::from(*key))),
            Value::Uint(key) => Some(Key::Number(i128::from(*key))),
            Value::Double(key) if key.fract() == 0.0 => Some(Key::Number(*key as i128)),
            Value::Text(key) => Some(Key::Text(key.clone())),
            _ => None,
        }
    }

    /// The order of two values, where there is one.
    pub fn compare(&self, other: &Value<'_>) -> Option<Ordering> {
        match (self, other) {
            (Value::Bool(one), Value::Bool(other)) => Some(one.cmp(other)),
            (Value::Text(one), Value::Text(other)) => Some((**one).cmp(&**other)),
            (Value::Bytes(one), Value::Bytes(other)) => Some(one.cmp(other)),
            (Value::Duration(one), Value::Duration(other)) => Some(one.cmp(other)),
            (Value::Timestamp(one), Value::Timestamp(other)) => Some(one.cmp(other)),
            (Value::Double(one), Value::Double(other)) => one.partial_cmp(other),
            (Value::Double(one), _) => other.integer().and_then(|other| against(*one, other)),
            (_, Value::Double(other)) => self
                .integer()
                .and_then(|one| against(*other, one))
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

    /// Whether two values are equal; values of different types are not.
    pub fn equals(&self, other: &Value<'a>, meter: &Meter) -> Result<bool, Fault> {
        meter.work(1)?;
        Ok(match (self, other) {
            (Value::Null, Value::Null) => true,
            (Value::Text(one), Value::Text(other)) => {
                meter.work((one.len().min(other.len()) / TEXT_STEP) as u64)?;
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

/// Numbers without a fraction are integers, however they were written.
fn whole(number: &serde_json::Number) -> Option<i64> {
    number.as_i64().or_else(|| {
        let number = number.as_f64()?;
        let fits = number.fract() == 0.0 && number.abs() < i64::MAX as f64;
        fits.then_some(number as i64)
    })
}

/// A number beside an integer, exactly: no integer is rounded for it.
fn against(one: f64, other: i128) -> Option<Ordering> {
    if one.is_nan() {
        return None;
    }
    // A conversion stops at the largest value, which is beyond every integer here.
    Some((one.floor() as i128).cmp(&other).then_with(|| {
        if one.fract() == 0.0 {
            Ordering::Equal
        } else {
            Ordering::Greater
        }
    }))
}
