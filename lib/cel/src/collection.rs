//! Lists and maps: those of the data, which are read as they are asked for, and those that an expression makes.

use std::collections::BTreeMap;
use std::rc::Rc;

use serde_json::Value as Json;

use super::meter::{Fault, Meter, TEXT_STEP};
use super::shape::{ANY, Form, Merge, Shape};
use super::value::{Answer, Key, Text, Value};

static WHOLE: Merge = Merge::Whole;

#[derive(Clone, Debug)]
pub struct List<'a> {
    items: Items<'a>,
    merge: &'a Merge,
}

#[derive(Clone, Debug)]
enum Items<'a> {
    Given(&'a [Json], &'a Shape),
    Made(Rc<Vec<Value<'a>>>),
}

#[derive(Clone, Debug)]
pub enum Map<'a> {
    Given(&'a serde_json::Map<String, Json>, &'a Shape),
    Made(Rc<Entries<'a>>),
}

/// Keys and values by what makes keys equal.
pub type Entries<'a> = BTreeMap<Key<'a>, (Value<'a>, Value<'a>)>;

impl<'a> List<'a> {
    pub fn given(items: &'a [Json], shape: &'a Shape, merge: &'a Merge) -> List<'a> {
        List {
            items: Items::Given(items, shape),
            merge,
        }
    }

    /// One of which no schema says anything.
    pub fn plain(items: &'a [Json]) -> List<'a> {
        List::given(items, &ANY, &WHOLE)
    }

    pub fn whole(items: Vec<Value<'a>>) -> List<'a> {
        List::made(items, &WHOLE)
    }

    fn made(items: Vec<Value<'a>>, merge: &'a Merge) -> List<'a> {
        List {
            items: Items::Made(Rc::new(items)),
            merge,
        }
    }

    pub fn len(&self) -> usize {
        match &self.items {
            Items::Given(items, _) => items.len(),
            Items::Made(items) => items.len(),
        }
    }

    pub fn get(&self, index: usize) -> Option<Answer<'a>> {
        match &self.items {
            Items::Given(items, shape) => {
                let (items, shape) = (*items, *shape);
                items.get(index).map(|item| Value::read(item, shape))
            }
            Items::Made(items) => items.get(index).cloned().map(Ok),
        }
    }

    /// All items in order.
    pub fn all(&self) -> Result<Vec<Value<'a>>, Fault> {
        match &self.items {
            Items::Given(items, shape) => {
                let (items, shape) = (*items, *shape);
                items.iter().map(|item| Value::read(item, shape)).collect()
            }
            Items::Made(items) => Ok((**items).clone()),
        }
    }

    /// The items as a vector that can be added to: without a copy where nobody else holds the list.
    fn into_items(self) -> Result<Vec<Value<'a>>, Fault> {
        match self.items {
            Items::Made(items) => Ok(Rc::unwrap_or_clone(items)),
            Items::Given(..) => self.all(),
        }
    }

    pub fn contains(&self, wanted: &Value<'a>, meter: &Meter) -> Result<bool, Fault> {
        Ok(self.position(wanted, meter)?.is_some())
    }

    pub fn position(&self, wanted: &Value<'a>, meter: &Meter) -> Result<Option<usize>, Fault> {
        for (index, item) in self.all()?.iter().enumerate() {
            if item.equals(wanted, meter)? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// What tells an item apart, where order does not matter.
    fn identity(merge: &Merge, item: &Value<'a>) -> Result<Option<Vec<Option<Key<'a>>>>, Fault> {
        match (merge, item) {
            (Merge::Set, item) => Ok(Some(vec![item.key()])),
            (Merge::Keys(keys), Value::Map(map)) => {
                let of = |key: &String| {
                    let found = map.find(&Value::text(key.as_str()))?;
                    Ok(found.and_then(|value| value.key()))
                };
                keys.iter().map(of).collect::<Result<_, _>>().map(Some)
            }
            _ => Ok(None),
        }
    }

    pub fn equals(&self, other: &List<'a>, meter: &Meter) -> Result<bool, Fault> {
        if self.len() != other.len() {
            return Ok(false);
        }
        let (ones, others) = (self.all()?, other.all()?);
        if *self.merge == Merge::Whole {
            for (one, other) in ones.iter().zip(&others) {
                if !one.equals(other, meter)? {
                    return Ok(false);
                }
            }
            return Ok(true);
        }
        let mut known = BTreeMap::new();
        for one in &ones {
            known.insert(List::identity(self.merge, one)?, one);
        }
        for other in &others {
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

    /// Both together: one behind the other, or merged where the left one's items are told apart.
    pub fn add(self, other: List<'a>, meter: &Meter) -> Result<List<'a>, Fault> {
        let merge = self.merge;
        let alone = matches!(&self.items, Items::Made(items) if Rc::strong_count(items) == 1);
        let copied = if alone { 0 } else { self.len() };
        meter.make_items(copied + other.len())?;
        let mut items = self.into_items()?;
        let added = other.all()?;
        if *merge == Merge::Whole {
            items.extend(added);
            return Ok(List::made(items, merge));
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
        Ok(List::made(items, merge))
    }
}

impl<'a> Map<'a> {
    pub fn len(&self) -> usize {
        match self {
            Map::Given(map, _) => map.len(),
            Map::Made(entries) => entries.len(),
        }
    }

    /// The value for a key. A field with null is as good as none.
    pub fn find(&self, key: &Value<'a>) -> Result<Option<Value<'a>>, Fault> {
        match self {
            Map::Given(map, shape) => {
                let (map, shape) = (*map, *shape);
                let Value::Text(key) = key else {
                    return Ok(None);
                };
                let found = match &shape.form {
                    Form::Map(values) => map.get(&**key).map(|value| (value, values)),
                    _ => shape.field(key).and_then(|field| {
                        let value = map.get(&field.name).filter(|value| !value.is_null())?;
                        Some((value, &field.shape))
                    }),
                };
                match found {
                    Some((value, shape)) => Value::read(value, shape).map(Some),
                    None => Ok(None),
                }
            }
            Map::Made(entries) => {
                let found = key.key().and_then(|key| entries.get(&key));
                Ok(found.map(|(_, value)| value.clone()))
            }
        }
    }

    /// What stands for a key that is missing: of a domain that a device does not know it has nothing, which is no fault.
    pub fn fallback(&self) -> Option<Value<'a>> {
        let Map::Given(
            _,
            Shape {
                form: Form::Map(values),
                ..
            },
        ) = self
        else {
            return None;
        };
        values
            .of_domain()
            .map(|_| Value::Map(Map::Made(Rc::default())))
    }

    /// All keys that an expression may see.
    pub fn keys(&self) -> Vec<Value<'a>> {
        match self {
            Map::Given(map, shape) => {
                let (map, shape) = (*map, *shape);
                let text = |key: &'a String| Value::Text(Text::Given(key));
                match &shape.form {
                    Form::Object(fields) => fields
                        .iter()
                        .filter(|(_, field)| map.contains_key(&field.name))
                        .map(|(name, _)| text(name))
                        .collect(),
                    _ => map.keys().map(text).collect(),
                }
            }
            Map::Made(entries) => entries.values().map(|(key, _)| key.clone()).collect(),
        }
    }

    pub fn equals(&self, other: &Map<'a>, meter: &Meter) -> Result<bool, Fault> {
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
        // Fields that the schema keeps without knowing them count as they are.
        if let (Map::Given(ones, shape), Map::Given(others, _)) = (self, other)
            && let Form::Object(fields) = &shape.form
        {
            let known = |name: &String| fields.values().any(|field| field.name == *name);
            for (name, value) in ones.iter().filter(|(name, _)| !known(name)) {
                meter.work(value.to_string().len().div_ceil(TEXT_STEP) as u64)?;
                if others.get(name) != Some(value) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}
