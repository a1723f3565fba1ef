//! Gives serde access to the children of sequences, mappings and tagged nodes.

use std::fmt;
use std::rc::Rc;

use serde::de::value::StrDeserializer;
use serde::de::{
    Deserialize, DeserializeSeed, Deserializer as _, EnumAccess, Error as _, IgnoredAny, MapAccess,
    SeqAccess, VariantAccess, Visitor,
};

use super::Deserializer;
use crate::Error;
use crate::document::{Content, Node};

/// The path of a node other than the root, such as `servers[0].name`.
pub(super) enum Path<'a> {
    Item {
        parent: Option<&'a Path<'a>>,
        index: usize,
    },
    Field {
        parent: Option<&'a Path<'a>>,
        key: &'a str,
    },
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Path::Item {
                parent: Some(parent),
                index,
            } => write!(formatter, "{parent}[{index}]"),
            Path::Item {
                parent: None,
                index,
            } => write!(formatter, ".[{index}]"),
            Path::Field {
                parent: Some(parent),
                key,
            } => write!(formatter, "{parent}.{key}"),
            Path::Field { parent: None, key } => formatter.write_str(key),
        }
    }
}

/// The items of a sequence.
pub(super) struct Items<'a> {
    items: &'a [Rc<Node>],
    next_index: usize,
    path: Option<&'a Path<'a>>,
}

impl<'a> Items<'a> {
    pub fn new(items: &'a [Rc<Node>], path: Option<&'a Path<'a>>) -> Items<'a> {
        Items {
            items,
            next_index: 0,
            path,
        }
    }

    /// Fails if `visitor` does not read all items, as that of a shorter tuple does.
    pub fn visit<'de, V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let value = visitor.visit_seq(&mut self)?;
        let read = self.next_index;
        while self.next_element::<IgnoredAny>()?.is_some() {}

        if read == self.items.len() {
            return Ok(value);
        }
        let expected = match read {
            1 => "sequence of 1 element".to_owned(),
            _ => format!("sequence of {read} elements"),
        };
        Err(Error::invalid_length(self.items.len(), &expected.as_str()))
    }
}

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Error> {
        let Some(item) = self.items.get(self.next_index) else {
            return Ok(None);
        };
        let path = Path::Item {
            parent: self.path,
            index: self.next_index,
        };
        self.next_index += 1;
        seed.deserialize(Deserializer::of_node(item, Some(&path)))
            .map(Some)
    }
}

/// The entries of a mapping.
pub(super) struct Entries<'a> {
    /// The keys and values that have not been read, alternating.
    remaining: std::slice::Iter<'a, Rc<Node>>,
    /// The last key, for the path of its value.
    key: &'a str,
    path: Option<&'a Path<'a>>,
}

impl<'a> Entries<'a> {
    pub fn new(entries: &'a [Rc<Node>], path: Option<&'a Path<'a>>) -> Entries<'a> {
        Entries {
            remaining: entries.iter(),
            key: "",
            path,
        }
    }

    /// Fails if `visitor` does not read all entries.
    pub fn visit<'de, V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        let length = self.remaining.len() / 2;
        let value = visitor.visit_map(&mut self)?;
        match self.next_key::<IgnoredAny>()? {
            None => Ok(value),
            Some(_) => Err(Error::invalid_length(length, &"fewer entries")),
        }
    }
}

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Error> {
        let Some(key) = self.remaining.next() else {
            return Ok(None);
        };
        self.key = match &key.content {
            Content::Scalar { text, .. } => text,
            _ => "?",
        };
        seed.deserialize(Deserializer::of_node(key, self.path))
            .map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let value = self
            .remaining
            .next()
            .ok_or_else(|| Error::custom("a key has no value"))?;
        let path = Path::Field {
            parent: self.path,
            key: self.key,
        };
        seed.deserialize(Deserializer::of_node(value, Some(&path)))
    }
}

/// A node whose tag names a variant of an enum.
pub(super) struct Variant<'a> {
    name: &'a str,
    content: Deserializer<'a>,
}

impl<'a> Variant<'a> {
    pub fn new(name: &'a str, node: Deserializer<'a>) -> Variant<'a> {
        let content = Deserializer { tag: "", ..node };
        Variant { name, content }
    }
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        let variant = seed.deserialize(StrDeserializer::<Error>::new(self.name))?;
        Ok((variant, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        <()>::deserialize(self.content)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.content)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _length: usize, visitor: V) -> Result<V::Value, Error> {
        self.content.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        _fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.content.deserialize_map(visitor)
    }
}
