//! The serde deserializer for a YAML document. Its errors name the path, the line and the column of the node.
//!
//! A string field accepts any scalar as it is written. An empty node is accepted as an empty sequence or mapping. An
//! enum is the name of a unit variant, or a node with the variant as its tag (`!Variant value`).

mod access;

use std::fmt;

use serde::de::{self, Error as _, Expected, Visitor};

use crate::Error;
use crate::document::{Content, Document, Node};
use crate::libyaml::Style;
use crate::scalar::{self, STANDARD_TAG_PREFIX, Scalar};
use access::{Entries, Items, Path, Variant};

/// Deserializes a document of a [`Checked`](crate::Checked) input.
#[derive(Clone, Copy)]
pub struct Deserializer<'a> {
    node: &'a Node,
    /// The node's tag. It is empty after it has been read as the name of a variant.
    tag: &'a str,
    /// `None` for the root.
    path: Option<&'a Path<'a>>,
    remainder: Remainder<'a>,
}

/// The input after a node, which can invalidate a document whose root has been read.
#[derive(Clone, Copy)]
enum Remainder<'a> {
    Valid,
    SyntaxError(&'a Error),
    FurtherDocuments,
}

impl<'a> Deserializer<'a> {
    pub(crate) fn new(document: &'a Document) -> Deserializer<'a> {
        Deserializer {
            remainder: document
                .error
                .as_ref()
                .map_or(Remainder::Valid, Remainder::SyntaxError),
            ..Deserializer::of_node(&document.root, None)
        }
    }

    pub(crate) fn rejecting_further_documents(self) -> Deserializer<'a> {
        Deserializer {
            remainder: Remainder::FurtherDocuments,
            ..self
        }
    }

    fn of_node(node: &'a Node, path: Option<&'a Path<'a>>) -> Deserializer<'a> {
        Deserializer {
            node,
            tag: &node.tag,
            path,
            remainder: Remainder::Valid,
        }
    }

    /// Calls `read` with this node, adds the node's position to its error, and then checks the rest of the input.
    fn read<T>(self, read: impl FnOnce(Self) -> Result<T, Error>) -> Result<T, Error> {
        if let Content::Invalid(error) = &self.node.content {
            return Err(error.clone());
        }
        let node = Deserializer {
            remainder: Remainder::Valid,
            ..self
        };
        let path = self.path.map(|path| path as &dyn fmt::Display);
        let value = read(node).map_err(|error| error.at(path, self.node.location))?;

        match self.remainder {
            Remainder::Valid => Ok(value),
            Remainder::SyntaxError(error) => Err(error.clone()),
            Remainder::FurtherDocuments => Err(Error::custom(
                "deserializing from YAML containing more than one document is not supported",
            )),
        }
    }

    /// Returns the variant that a tag such as `!Variant` names.
    fn variant(&self) -> Option<&'a str> {
        match self.tag.strip_prefix('!')? {
            "" => Some(self.tag),
            name => Some(name),
        }
    }

    /// Returns true if nothing is written in the node's place.
    fn is_empty(&self) -> bool {
        match &self.node.content {
            Content::Scalar { text, style } => text.is_empty() && *style == Style::Plain,
            content => matches!(content, Content::Absent),
        }
    }

    /// Returns true if the node's tag is `!!null` or, without a tag, if its unquoted text means null.
    fn is_meant_as_null(&self, text: &str) -> bool {
        if self.tag.is_empty() {
            matches!(Scalar::of_plain(text), Scalar::Null)
        } else {
            self.tag.strip_prefix(STANDARD_TAG_PREFIX) == Some("null")
        }
    }

    fn resolve(&self, text: &'a str, style: Style) -> Result<Scalar<'a>, Error> {
        if let Some(type_name) = self.tag.strip_prefix(STANDARD_TAG_PREFIX) {
            Scalar::of_type(text, type_name)
        } else if style == Style::Plain && (self.tag.is_empty() || self.variant().is_some()) {
            Ok(Scalar::of_plain(text))
        } else {
            Ok(Scalar::String(text))
        }
    }

    /// Presents the node to `visitor` as the type that it has in YAML.
    fn visit<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match &self.node.content {
            Content::Scalar { text, style } => self.resolve(text, *style)?.visit(visitor),
            Content::Sequence(items) => Items::new(items, self.path).visit(visitor),
            Content::Mapping(entries) => Entries::new(entries, self.path).visit(visitor),
            Content::Absent => visitor.visit_none(),
            Content::Invalid(error) => Err(error.clone()),
        }
    }

    fn invalid_type(self, expected: &dyn Expected) -> Error {
        match &self.node.content {
            Content::Absent => Error::custom("EOF while parsing a value"),
            _ => {
                let Err(error) = self.visit(Reject(expected));
                error
            }
        }
    }

    /// Reads a boolean or a number. `parse` returns the meaning of unquoted text, whatever its tag is.
    fn read_primitive<'de, V: Visitor<'de>>(
        self,
        visitor: V,
        parse: fn(&'a str) -> Option<Scalar<'a>>,
    ) -> Result<V::Value, Error> {
        self.read(|node| match &node.node.content {
            Content::Scalar {
                text,
                style: Style::Plain,
            } => match parse(text) {
                Some(scalar) => scalar.visit(visitor),
                None => node.visit(visitor),
            },
            Content::Scalar { .. } => node.visit(visitor),
            _ => Err(node.invalid_type(&visitor)),
        })
    }
}

/// A visitor that rejects every value, with serde's message for the value's type.
struct Reject<'a>(&'a dyn Expected);

impl Visitor<'_> for Reject<'_> {
    type Value = !;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

macro_rules! primitives {
    ($parse:expr => $($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.read_primitive(visitor, $parse)
        })*
    };
}

macro_rules! forward {
    ($target:ident => $($method:ident($($parameter:ty),*))*) => {
        $(fn $method<V: Visitor<'de>>(self, $(_: $parameter,)* visitor: V) -> Result<V::Value, Error> {
            self.$target(visitor)
        })*
    };
}

impl<'de> de::Deserializer<'de> for Deserializer<'_> {
    type Error = Error;

    primitives!(scalar::parse_bool => deserialize_bool);
    primitives!(scalar::parse_float => deserialize_f32 deserialize_f64);
    primitives!(scalar::parse_integer =>
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128);

    forward!(deserialize_any => deserialize_bytes() deserialize_byte_buf());
    forward!(deserialize_str => deserialize_char() deserialize_string() deserialize_identifier());
    forward!(deserialize_unit => deserialize_unit_struct(&'static str));
    forward!(deserialize_seq => deserialize_tuple(usize) deserialize_tuple_struct(&'static str, usize));
    forward!(deserialize_map => deserialize_struct(&'static str, &'static [&'static str]));

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.read(|node| match node.variant() {
            Some(name) => visitor.visit_enum(Variant::new(name, node)),
            None => node.visit(visitor),
        })
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.read(|node| match &node.node.content {
            Content::Scalar { text, .. } => visitor.visit_str(text),
            _ => Err(node.invalid_type(&visitor)),
        })
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match &self.node.content {
            Content::Absent => self.read(|_| visitor.visit_none()),
            Content::Scalar {
                text,
                style: Style::Plain,
            } if self.is_meant_as_null(text) => self.read(|node| {
                node.resolve(text, Style::Plain)?;
                visitor.visit_none()
            }),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.read(|node| match node.node.content {
            Content::Absent => visitor.visit_unit(),
            _ => node.visit(visitor),
        })
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.read(|node| match node.node.content {
            Content::Sequence(_) => node.visit(visitor),
            _ if node.is_empty() => Items::new(&[], node.path).visit(visitor),
            _ => Err(node.invalid_type(&visitor)),
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.read(|node| match node.node.content {
            Content::Mapping(_) => node.visit(visitor),
            _ if node.is_empty() => Entries::new(&[], node.path).visit(visitor),
            _ => Err(node.invalid_type(&visitor)),
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        const EXPECTED: &str = "a YAML tag starting with '!'";
        self.read(|node| match (node.variant(), &node.node.content) {
            (Some(name), _) => visitor.visit_enum(Variant::new(name, node)),
            (None, Content::Scalar { text, .. }) => {
                visitor.visit_enum(de::value::StrDeserializer::new(text))
            }
            (None, _) => Err(node.invalid_type(&EXPECTED)),
        })
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.read(|_| visitor.visit_unit())
    }
}
