//! What a value was before a change: an object that was stored with a fault may keep it as long as that part stays as it is.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{ListType, Structural};

/// The items that a list had before a change, by their keys. Only items with keys are recognised.
pub(super) struct OldItems<'a> {
    keys: &'a [String],
    items: BTreeMap<Vec<Option<String>>, &'a Value>,
}

impl<'a> OldItems<'a> {
    fn key(&self, item: &Value) -> Vec<Option<String>> {
        let values = self.keys.iter().map(|name| item.get(name));
        values.map(|value| value.map(Value::to_string)).collect()
    }

    /// Returns the value that an item had before.
    pub fn get(&self, item: &Value) -> Option<&'a Value> {
        if self.items.is_empty() {
            return None;
        }
        self.items.get(&self.key(item)).copied()
    }
}

impl Structural {
    pub(super) fn old_items<'a>(&'a self, old: Option<&'a Value>) -> OldItems<'a> {
        let mut index = OldItems {
            keys: &self.keys,
            items: BTreeMap::new(),
        };
        let list = old.filter(|_| self.list_type == ListType::Map);
        for item in list.and_then(Value::as_array).into_iter().flatten() {
            let key = index.key(item);
            index.items.entry(key).or_insert(item);
        }
        index
    }

    /// Whether a value says what it said before, in whatever order the items of its lists with keys are.
    pub(super) fn is_unchanged(&self, new: &Value, old: &Value) -> bool {
        match (new, old) {
            (Value::Object(new), Value::Object(before)) => {
                let same =
                    |(name, value): (&String, &Value)| match (before.get(name), self.child(name)) {
                        (Some(old), Some(child)) => child.is_unchanged(value, old),
                        (old, _) => old == Some(value),
                    };
                new.len() == before.len() && new.iter().all(same)
            }
            (Value::Array(new), Value::Array(before)) if self.list_type == ListType::Map => {
                let Some(items) = &self.items else {
                    return new == before;
                };
                if new.len() != before.len() {
                    return false;
                }
                let old_items = self.old_items(Some(old));
                let same = |item: &Value| {
                    let earlier = old_items.get(item);
                    earlier.is_some_and(|earlier| items.is_unchanged(item, earlier))
                };
                new.iter().all(same)
            }
            _ => new == old,
        }
    }
}
