//! Reads YAML as a Go program does when the target's fields are strings: scalars keep their spelling, so that a password
//! such as `0x10` or `1.50` is not changed, and merge keys (`<<`) are applied.
//!
//! The deserializer only reveals a scalar's spelling to a caller that already expects a scalar, so the text is read twice.

use std::fmt;

use indexmap::IndexMap;
use serde::de::{
    Deserialize, DeserializeOwned, DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess,
    SeqAccess, Visitor,
};

use crate::Checked;
pub use value::Value;

mod value;

/// The entries of a mapping, in the order of the document.
pub type Mapping = IndexMap<String, Value>;

/// Deserializes a document whose scalars are all presented as strings.
pub fn from_str_with_string_scalars<T: DeserializeOwned>(text: &str) -> Result<T, crate::Error> {
    T::deserialize(parse(text)?)
}

/// Parses a document into a tree whose scalars are all strings.
pub fn parse(text: &str) -> Result<Value, crate::Error> {
    let checked = Checked::new(text).map_err(crate::Error::custom)?;
    let shape = Shape::deserialize(checked.deserializer())?;
    DeserializeSeed::deserialize(&shape, checked.deserializer())
}

enum Shape {
    Null,
    Scalar,
    Sequence(Vec<Shape>),
    Mapping(Vec<Shape>),
}

struct ShapeVisitor;

macro_rules! scalars {
    ($($method:ident: $type:ty),*) => {
        $(fn $method<E>(self, _: $type) -> Result<Shape, E> { Ok(Shape::Scalar) })*
    };
}

impl<'de> Visitor<'de> for ShapeVisitor {
    type Value = Shape;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value without a custom tag")
    }

    scalars!(visit_bool: bool, visit_f64: f64, visit_str: &str);
    scalars!(visit_i64: i64, visit_i128: i128, visit_u64: u64, visit_u128: u128);

    fn visit_unit<E>(self) -> Result<Shape, E> {
        Ok(Shape::Null)
    }

    fn visit_none<E>(self) -> Result<Shape, E> {
        Ok(Shape::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Shape, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose())
            .collect::<Result<_, _>>()
            .map(Shape::Sequence)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Shape, A::Error> {
        let mut values = Vec::new();
        while let Some((_, value)) = entries.next_entry::<String, Shape>()? {
            values.push(value);
        }
        Ok(Shape::Mapping(values))
    }
}

impl<'de> Deserialize<'de> for Shape {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Shape, D::Error> {
        input.deserialize_any(ShapeVisitor)
    }
}

impl<'de> DeserializeSeed<'de> for &Shape {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        match self {
            Shape::Null => IgnoredAny::deserialize(input).map(|_| Value::Null),
            Shape::Scalar => String::deserialize(input).map(Value::String),
            Shape::Sequence(shapes) | Shape::Mapping(shapes) => {
                input.deserialize_any(Collection(shapes))
            }
        }
    }
}

/// Reads a collection, given the shapes of its values.
struct Collection<'a>(&'a [Shape]);

impl<'de> Visitor<'de> for Collection<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sequence or mapping")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        self.0
            .iter()
            .filter_map(|shape| items.next_element_seed(shape).transpose())
            .collect::<Result<_, _>>()
            .map(Value::Sequence)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut fields = Mapping::new();
        for shape in self.0 {
            let name: String = entries.next_key()?.unwrap_or_default();
            fields.insert(name, entries.next_value_seed(shape)?);
        }
        let sources = match fields.swap_remove("<<") {
            Some(Value::Sequence(sources)) => sources,
            source => Vec::from_iter(source),
        };
        for source in sources {
            let Value::Mapping(source) = source else {
                return Err(A::Error::custom(
                    "the value of << must be a mapping or a list of mappings",
                ));
            };
            for (name, value) in source {
                fields.entry(name).or_insert(value);
            }
        }
        Ok(Value::Mapping(fields))
    }
}
