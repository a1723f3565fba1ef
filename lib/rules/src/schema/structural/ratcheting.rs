//! CRD validation ratcheting (KEP-4008): correlates values with their old versions, so that a stored invalid value is
//! accepted as long as it is unchanged.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{ListType, Structural};

/// The items of a list before an update, indexed by key. Only in an associative list can a new item be matched to its
/// old version.
pub(super) struct OldItems<'a> {
    keys: &'a [String],
    items: BTreeMap<Vec<Option<String>>, &'a Value>,
}

impl<'a> OldItems<'a> {
    fn key(&self, item: &Value) -> Vec<Option<String>> {
        let values = self.keys.iter().map(|name| item.get(name));
        values.map(|value| value.map(Value::to_string)).collect()
    }

    /// Returns the item of the old list that has the same list map keys as `item`, if there is one.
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

    /// Returns true if a value is unchanged, ignoring the order of items in associative lists.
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
