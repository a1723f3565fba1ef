//! CEL lists and maps. A list or map either wraps input JSON, which is converted lazily, or contains values that were
//! constructed by an expression.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde_json::Value as Json;

use super::meter::{BYTES_PER_STEP, EvalError, Meter};
use super::shape::{ANY, ListSemantics, Shape, ShapeKind};
use super::value::{CelString, EvalResult, Key, Value};

static ATOMIC: ListSemantics = ListSemantics::Atomic;

#[derive(Clone, Debug)]
pub struct List<'a> {
    items: Items<'a>,
    merge: &'a ListSemantics,
}

#[derive(Clone, Debug)]
enum Items<'a> {
    Borrowed(&'a [Json], &'a Shape),
    Owned(Rc<Vec<Value<'a>>>),
}

#[derive(Clone, Debug)]
pub enum Map<'a> {
    Borrowed(&'a serde_json::Map<String, Json>, &'a Shape),
    Owned(Rc<Entries<'a>>),
}

/// The key-value pairs of a map. They are indexed by the normalized form of the key, so that keys that are equal in CEL
/// refer to the same entry.
pub type Entries<'a> = BTreeMap<Key<'a>, (Value<'a>, Value<'a>)>;

impl<'a> List<'a> {
    pub fn from_json(items: &'a [Json], shape: &'a Shape, merge: &'a ListSemantics) -> List<'a> {
        List {
            items: Items::Borrowed(items, shape),
            merge,
        }
    }

    /// Wraps a JSON array that has no schema.
    pub fn untyped(items: &'a [Json]) -> List<'a> {
        List::from_json(items, &ANY, &ATOMIC)
    }

    pub fn atomic(items: Vec<Value<'a>>) -> List<'a> {
        List::owned(items, &ATOMIC)
    }

    fn owned(items: Vec<Value<'a>>, merge: &'a ListSemantics) -> List<'a> {
        List {
            items: Items::Owned(Rc::new(items)),
            merge,
        }
    }

    pub fn len(&self) -> usize {
        match &self.items {
            Items::Borrowed(items, _) => items.len(),
            Items::Owned(items) => items.len(),
        }
    }

    pub fn get(&self, index: usize) -> Option<EvalResult<'a>> {
        match &self.items {
            Items::Borrowed(items, shape) => {
                let items = *items;
                let shape = *shape;
                items.get(index).map(|item| Value::from_json(item, shape))
            }
            Items::Owned(items) => items.get(index).cloned().map(Ok),
        }
    }

    /// Returns all items in order.
    pub fn all(&self) -> Result<Vec<Value<'a>>, EvalError> {
        match &self.items {
            Items::Borrowed(items, shape) => {
                let items = *items;
                let shape = *shape;
                items
                    .iter()
                    .map(|item| Value::from_json(item, shape))
                    .collect()
            }
            Items::Owned(items) => Ok((**items).clone()),
        }
    }

    /// Converts the list into a vector, without copying if the list is not shared.
    fn into_items(self) -> Result<Vec<Value<'a>>, EvalError> {
        match self.items {
            Items::Owned(items) => Ok(Rc::unwrap_or_clone(items)),
            Items::Borrowed(..) => self.all(),
        }
    }

    pub fn contains(&self, needle: &Value<'a>, meter: &Meter) -> Result<bool, EvalError> {
        Ok(self.position(needle, meter)?.is_some())
    }

    pub fn position(&self, needle: &Value<'a>, meter: &Meter) -> Result<Option<usize>, EvalError> {
        for (index, item) in self.all()?.iter().enumerate() {
            if item.equals(needle, meter)? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// Returns the values that identify an item in an unordered list: the item itself for list type `set`, or the
    /// item's key fields for list type `map`.
    fn identity(
        merge: &ListSemantics,
        item: &Value<'a>,
    ) -> Result<Option<Vec<Option<Key<'a>>>>, EvalError> {
        match (merge, item) {
            (ListSemantics::Set, item) => Ok(Some(vec![item.key()])),
            (ListSemantics::Map(keys), Value::Map(map)) => {
                let of = |key: &String| {
                    let found = map.find(&Value::text(key.as_str()))?;
                    Ok(found.and_then(|value| value.key()))
                };
                keys.iter().map(of).collect::<Result<_, _>>().map(Some)
            }
            _ => Ok(None),
        }
    }

    pub fn equals(&self, other: &List<'a>, meter: &Meter) -> Result<bool, EvalError> {
        if self.len() != other.len() {
            return Ok(false);
        }
        let left = self.all()?;
        let right = other.all()?;
        if *self.merge == ListSemantics::Atomic {
            for (one, other) in left.iter().zip(&right) {
                if !one.equals(other, meter)? {
                    return Ok(false);
                }
            }
            return Ok(true);
        }
        let mut known = BTreeMap::new();
        for one in &left {
            known.insert(List::identity(self.merge, one)?, one);
        }
        for other in &right {
            let same = match known.get(&List::identity(self.merge, other)?) {
                Some(one) => one.equals(other, meter)?,
                None => false,
            };
            if !same {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Concatenates two lists, or merges them by item identity if the left one has list type `set` or `map`.
    pub fn add(self, other: List<'a>, meter: &Meter) -> Result<List<'a>, EvalError> {
        let merge = self.merge;
        let is_unique = matches!(&self.items, Items::Owned(items) if Rc::strong_count(items) == 1);
        let copied = if is_unique { 0 } else { self.len() };
        meter.allocate_items(copied + other.len())?;
        let mut items = self.into_items()?;
        let added = other.all()?;
        if *merge == ListSemantics::Atomic {
            items.extend(added);
            return Ok(List::owned(items, merge));
        }
        meter.work((items.len() + added.len()) as u64)?;
        let mut known = BTreeMap::new();
        for (index, item) in items.iter().enumerate() {
            known.insert(List::identity(merge, item)?, index);
        }
        for item in added {
            let identity = List::identity(merge, &item)?;
            match known.get(&identity) {
                Some(index) => items[*index] = item,
                None => {
                    known.insert(identity, items.len());
                    items.push(item);
                }
            }
        }
        Ok(List::owned(items, merge))
    }
}

impl<'a> Map<'a> {
    pub fn len(&self) -> usize {
        match self {
            Map::Borrowed(map, _) => map.len(),
            Map::Owned(entries) => entries.len(),
        }
    }

    /// Looks up a key in a CEL map or a field in an object. An object field whose value is null is treated as absent.
    pub fn find(&self, key: &Value<'a>) -> Result<Option<Value<'a>>, EvalError> {
        match self {
            Map::Borrowed(map, shape) => {
                let map = *map;
                let shape = *shape;
                let Value::String(key) = key else {
                    return Ok(None);
                };
                let found = match &shape.kind {
                    ShapeKind::Map(values) => map.get(&**key).map(|value| (value, values)),
                    _ => shape.field(key).and_then(|field| {
                        let value = map.get(&field.name).filter(|value| !value.is_null())?;
                        Some((value, &field.shape))
                    }),
                };
                match found {
                    Some((value, shape)) => Value::from_json(value, shape).map(Some),
                    None => Ok(None),
                }
            }
            Map::Owned(entries) => {
                let found = key.key().and_then(|key| entries.get(&key));
                Ok(found.map(|(_, value)| value.clone()))
            }
        }
    }

    /// Returns the value that a lookup of a missing key yields, or `None` if such a lookup is an error. Only the
    /// attribute and capacity maps of a DRA device have such a value: an unknown domain yields an empty map.
    pub fn fallback(&self) -> Option<Value<'a>> {
        let Map::Borrowed(
            _,
            Shape {
                kind: ShapeKind::Map(values),
                ..
            },
        ) = self
        else {
            return None;
        };
        values
            .domain_value_shape()
            .map(|_| Value::Map(Map::Owned(Rc::default())))
    }

    /// Returns all keys that are visible to an expression.
    pub fn keys(&self) -> Vec<Value<'a>> {
        match self {
            Map::Borrowed(map, shape) => {
                let map = *map;
                let shape = *shape;
                let text = |key: &'a String| Value::String(CelString::Borrowed(key));
                match &shape.kind {
                    ShapeKind::Object(fields) => fields
                        .iter()
                        .filter(|(_, field)| map.contains_key(&field.name))
                        .map(|(name, _)| text(name))
                        .collect(),
                    _ => map.keys().map(text).collect(),
                }
            }
            Map::Owned(entries) => entries.values().map(|(key, _)| key.clone()).collect(),
        }
    }

    pub fn equals(&self, other: &Map<'a>, meter: &Meter) -> Result<bool, EvalError> {
        if self.len() != other.len() {
            return Ok(false);
        }
        for key in self.keys() {
            let same = match (self.find(&key)?, other.find(&key)?) {
                (Some(one), Some(other)) => one.equals(&other, meter)?,
                (one, other) => one.is_none() && other.is_none(),
            };
            if !same {
                return Ok(false);
            }
        }
        // An object can have fields that its schema does not declare (`x-kubernetes-preserve-unknown-fields`). Compare
        // those fields as raw JSON.
        if let Map::Borrowed(left, shape) = self
            && let Map::Borrowed(right, _) = other
            && let ShapeKind::Object(fields) = &shape.kind
        {
            let known = |name: &String| fields.values().any(|field| field.name == *name);
            for (name, value) in left.iter().filter(|(name, _)| !known(name)) {
                meter.work(value.to_string().len().div_ceil(BYTES_PER_STEP) as u64)?;
                if right.get(name) != Some(value) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
