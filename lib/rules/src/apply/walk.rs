//! Schema-guided traversals for server-side apply: computing a value's field set, comparing two values, merging an
//! applied value into a live one, and pruning.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::set::{FieldSet, display_element, field_element, key_element, value_element};
use crate::patch::shape::{self, Fields, List, Shape};

/// How a value is traversed, according to its schema.
enum View<'a, 's> {
    /// An object, traversed field by field.
    Fields(&'a Map<String, Value>, Fields<'s>),
    /// A list that is merged item by item: an associative list or a set. The map gives each item's index in the list.
    /// Its keys are the items' `managedFields` path elements, such as `k:{"name":"a"}`.
    Items(&'a [Value], BTreeMap<String, usize>, Option<List<'s>>),
    /// An atomic value, which is not traversed.
    Atomic,
}

/// Error message for an associative list in which an item has none of the key fields, or two items have the same key.
pub(super) type ListKeyError = String;

fn view<'a, 's>(value: &'a Value, shape: Option<Shape<'s>>) -> Result<View<'a, 's>, ListKeyError> {
    Ok(match (value, shape) {
        (_, Some(Shape::Atomic)) => View::Atomic,
        (Value::Object(map), Some(Shape::Map(fields))) => View::Fields(map, fields),
        (Value::Object(map), _) => View::Fields(map, Fields::Unknown),
        (Value::Array(items), Some(Shape::Items(list))) => {
            let mut index = BTreeMap::new();
            for (position, item) in items.iter().enumerate() {
                // A create, update or patch may have stored several items with the same key. In that case, use the
                // first such item.
                index.entry(item_element(item, list)?).or_insert(position);
            }
            View::Items(items, index, Some(list))
        }
        (Value::Array(items), Some(Shape::Set)) => {
            let index = items
                .iter()
                .enumerate()
                .map(|(position, item)| (value_element(item), position))
                .collect();
            View::Items(items, index, None)
        }
        _ => View::Atomic,
    })
}

fn item_element(item: &Value, list: List<'_>) -> Result<String, ListKeyError> {
    let mut keys = Vec::new();
    for key in list.keys() {
        let given = item.get(key).filter(|value| !value.is_null());
        let default = || list.default_key(key).map(Cow::Owned);
        let value = given.map(Cow::Borrowed).or_else(default);
        keys.extend(value.map(|value| (key, value)));
    }
    keys.sort_by_key(|(key, _)| *key);
    keys.dedup_by_key(|(key, _)| *key);
    if keys.is_empty() {
        return Err(format!(
            "associative list with keys has an element that omits all key fields {:?} (and doesn't have default values for any key fields)",
            list.keys()
        ));
    }
    Ok(key_element(&keys))
}

/// Returns the `managedFields` path element that identifies a list item, such as `k:{"name":"a"}`. The list must
/// already have passed [`view`], which checks that every item of an associative list has a value for at least one key
/// field.
fn element(item: &Value, list: Option<List<'_>>) -> String {
    match list {
        Some(list) => item_element(item, list).unwrap_or_default(),
        None => value_element(item),
    }
}

fn item_shape(list: Option<List<'_>>) -> Option<Shape<'_>> {
    list.and_then(List::item)
}

/// Returns the set of field paths that a server-side apply configuration specifies. On an error, each level of the
/// recursion prepends its own field name to the message, so no path strings are built on success.
pub(super) fn field_set(value: &Value, shape: Option<Shape<'_>>) -> Result<FieldSet, ListKeyError> {
    let mut set = FieldSet::default();
    match view(value, shape).map_err(|error| format!(": {error}"))? {
        View::Atomic => set.member = true,
        View::Fields(map, fields) => {
            for (name, value) in map {
                let shape = shape::field(fields, name);
                let mut child =
                    field_set(value, shape).map_err(|error| format!(".{name}{error}"))?;
                let is_empty = value.is_null() || value.as_object().is_some_and(Map::is_empty);
                if is_empty || matches!(fields, Fields::Entries(_)) {
                    child.member = true;
                }
                set.insert(field_element(name), child);
            }
        }
        View::Items(items, index, list) => {
            if list.is_some() && index.len() < items.len() {
                let mut seen = BTreeSet::new();
                let repeated = items
                    .iter()
                    .map(|item| element(item, list))
                    .find(|element| !seen.insert(element.clone()));
                let key = display_element(&repeated.unwrap_or_default());
                return Err(format!(": duplicate entries for key {key}"));
            }
            for (element, position) in index {
                let mut child = match list {
                    Some(_) => field_set(&items[position], item_shape(list))
                        .map_err(|error| display_element(&element) + &error)?,
                    None => FieldSet::default(),
                };
                child.member = true;
                set.insert(element, child);
            }
        }
    }
    Ok(set)
}

/// Returns the paths of `value` and of everything nested in it. Used when a comparison finds that a whole value was
/// added or removed.
fn all_paths(value: &Value, shape: Option<Shape<'_>>) -> FieldSet {
    let mut set = FieldSet::leaf();
    match view(value, shape) {
        Ok(View::Fields(map, fields)) => {
            for (name, value) in map {
                let child = all_paths(value, shape::field(fields, name));
                set.insert(field_element(name), child);
            }
        }
        Ok(View::Items(items, index, list)) => {
            for (element, position) in index {
                let child = match list {
                    Some(_) => all_paths(&items[position], item_shape(list)),
                    None => FieldSet::leaf(),
                };
                set.insert(element, child);
            }
        }
        Ok(View::Atomic) | Err(_) => {}
    }
    set
}

/// Appends to `found` the path of each atomic list or map in an apply configuration. Applying such a list or map
/// replaces the stored one instead of merging with it.
pub(super) fn collect_atomic_paths(
    value: &Value,
    shape: Option<Shape<'_>>,
    path: &str,
    found: &mut Vec<String>,
) {
    match view(value, shape) {
        Ok(View::Atomic) if value.is_object() || value.is_array() => found.push(path.to_owned()),
        Ok(View::Fields(map, fields)) => {
            for (name, value) in map {
                let shape = shape::field(fields, name);
                collect_atomic_paths(value, shape, &format!("{path}.{name}"), found);
            }
        }
        Ok(View::Items(items, _, Some(list))) => {
            for (index, item) in items.iter().enumerate() {
                collect_atomic_paths(item, list.item(), &format!("{path}[{index}]"), found);
            }
        }
        _ => {}
    }
}

/// The paths that differ between two values.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Comparison {
    pub added: FieldSet,
    pub modified: FieldSet,
    pub removed: FieldSet,
}

impl Comparison {
    fn insert(&mut self, element: &str, child: Comparison) {
        for (set, child) in [
            (&mut self.added, child.added),
            (&mut self.modified, child.modified),
            (&mut self.removed, child.removed),
        ] {
            if !child.is_empty() {
                set.insert(element.to_owned(), child);
            }
        }
    }
}

pub(super) fn compare(old: &Value, new: &Value, shape: Option<Shape<'_>>) -> Comparison {
    match old == new {
        true => Comparison::default(),
        false => compare_different(old, new, shape),
    }
}

fn compare_different(old: &Value, new: &Value, shape: Option<Shape<'_>>) -> Comparison {
    let mut comparison = Comparison::default();

    // If the items of an associative list lack their key fields, they cannot be paired up, so compare the whole list as
    // one value.
    let views = (
        view(old, shape).unwrap_or(View::Atomic),
        view(new, shape).unwrap_or(View::Atomic),
    );
    match views {
        (View::Fields(old, fields), View::Fields(new, _)) => {
            return compare_fields(old, new, fields, |_| true);
        }
        (View::Items(old, old_index, list), View::Items(new, new_index, _)) => {
            let shape = item_shape(list);
            for (element, before) in &old_index {
                match (new_index.get(element), list) {
                    (Some(after), Some(_)) => {
                        let child = compare(&old[*before], &new[*after], shape);
                        comparison.insert(element, child);
                    }
                    (Some(_), None) => {}
                    (None, _) => comparison
                        .removed
                        .insert(element.clone(), all_paths(&old[*before], shape)),
                }
            }
            for (element, after) in &new_index {
                if !old_index.contains_key(element) {
                    comparison
                        .added
                        .insert(element.clone(), all_paths(&new[*after], shape));
                }
            }
        }
        _ => comparison.modified.member = true,
    }
    comparison
}

/// Compares two objects, considering only the fields for which `include` returns true.
pub(super) fn compare_fields(
    old: &Map<String, Value>,
    new: &Map<String, Value>,
    fields: Fields<'_>,
    include: impl Fn(&str) -> bool,
) -> Comparison {
    let mut comparison = Comparison::default();
    for (name, before) in old.iter().filter(|(name, _)| include(name)) {
        let shape = || shape::field(fields, name);
        match new.get(name) {
            Some(after) if after == before => {}
            Some(after) => {
                let child = compare_different(before, after, shape());
                comparison.insert(&field_element(name), child);
            }
            None => comparison
                .removed
                .insert(field_element(name), all_paths(before, shape())),
        }
    }
    for (name, after) in new.iter().filter(|(name, _)| include(name)) {
        if !old.contains_key(name) {
            let shape = shape::field(fields, name);
            comparison
                .added
                .insert(field_element(name), all_paths(after, shape));
        }
    }
    comparison
}

/// Merges the applied value into the live value, which is null if absent.
pub(super) fn merge(live: &Value, applied: &Value, shape: Option<Shape<'_>>) -> Value {
    match view(applied, shape) {
        Ok(View::Fields(applied, fields)) => {
            // Start with a clone of the live fields that the apply configuration does not set. The fields that it does
            // set are merged recursively below. Cloning those here too would copy each value once per level of nesting.
            let others = live.as_object().into_iter().flatten();
            let mut merged: Map<String, Value> = others
                .filter(|(name, _)| !applied.contains_key(*name))
                .map(|(name, value)| (name.clone(), value.clone()))
                .collect();
            // In custom resources and untyped values, null is an ordinary value and does not delete the field.
            let is_typed = matches!(fields, Fields::BuiltIn(_) | Fields::Entries(_));
            for (name, value) in applied {
                if !(value.is_null() && is_typed) {
                    let value = merge(&live[name], value, shape::field(fields, name));
                    merged.insert(name.clone(), value);
                }
            }
            Value::Object(merged)
        }
        Ok(View::Items(applied, applied_positions, list)) => {
            let (live, positions) = match view(live, shape) {
                Ok(View::Items(live, positions, _)) => (live, positions),
                _ => Default::default(),
            };
            let mut order: Vec<(usize, Option<usize>)> = applied_positions
                .iter()
                .map(|(element, applied_index)| (*applied_index, positions.get(element).copied()))
                .collect();
            order.sort_unstable();
            let mut shared = order
                .iter()
                .filter_map(|(_, position)| *position)
                .peekable();
            let is_foreign = |item: &&Value| !applied_positions.contains_key(&element(item, list));
            let mut merged = Vec::with_capacity(live.len() + applied.len());
            let mut live_cursor = 0;
            // Emit the items in the order of the applied list. An item that exists only in the live list is emitted as
            // early as possible after its predecessors in the live list. If the applied list reorders the items that
            // both lists share, such an item may end up before some of its predecessors.
            for (applied_index, position) in &order {
                let until = shared
                    .peek()
                    .copied()
                    .filter(|next| *next >= live_cursor)
                    .unwrap_or(live.len());
                merged.extend(live[live_cursor..until].iter().filter(is_foreign).cloned());
                live_cursor = until;
                let before = position
                    .and_then(|_| shared.next())
                    .map_or(&Value::Null, |position| &live[position]);
                merged.push(merge(before, &applied[*applied_index], item_shape(list)));
            }
            merged.extend(live[live_cursor..].iter().filter(is_foreign).cloned());
            Value::Array(merged)
        }
        Ok(View::Atomic) | Err(_) => applied.clone(),
    }
}

/// Removes from `value` the fields that a field manager has stopped applying. `last` is the set of fields that it
/// applied previously. A field is kept if it is in `managed`, the set of fields that some manager still owns.
pub(super) fn prune(
    value: &mut Value,
    last: &FieldSet,
    managed: Option<&FieldSet>,
    shape: Option<Shape<'_>>,
) {
    let managed_child = |element: &str| managed.and_then(|set| set.children.get(element));
    // Describes how to traverse `value`, like `View`, but without borrowing from `value`, so that `value` can be
    // mutated below.
    enum Layout<'a> {
        Fields(Fields<'a>),
        Items(BTreeMap<String, usize>, Option<List<'a>>),
    }

    let seen = match view(value, shape) {
        Ok(View::Fields(_, fields)) => Layout::Fields(fields),
        Ok(View::Items(_, index, list)) => Layout::Items(index, list),
        Ok(View::Atomic) | Err(_) => return,
    };
    match seen {
        Layout::Fields(fields) => {
            let Value::Object(map) = value else { return };
            for (element, last) in &last.children {
                let Some(name) = element.strip_prefix("f:") else {
                    continue;
                };
                match managed_child(element) {
                    // No manager owns the field or anything below it, so remove the whole subtree.
                    None => {
                        map.remove(name);
                    }
                    Some(managed) => {
                        if let Some(child) = map.get_mut(name) {
                            prune(child, last, Some(managed), shape::field(fields, name));
                        }
                    }
                }
            }
        }
        Layout::Items(index, list) => {
            let Value::Array(items) = value else { return };
            let mut removed = BTreeSet::new();
            for (element, last) in &last.children {
                let Some(&position) = index.get(element) else {
                    continue;
                };
                match managed_child(element) {
                    // As in Kubernetes, owning only a field of an item does not keep the item.
                    managed if last.member && managed.is_none_or(|set| !set.member) => {
                        removed.insert(position);
                    }
                    managed => prune(&mut items[position], last, managed, item_shape(list)),
                }
            }
            let mut position = 0;
            items.retain(|_| {
                position += 1;
                !removed.contains(&(position - 1))
            });
        }
    }
}
