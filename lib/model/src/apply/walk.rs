//! Schema-guided traversals for server-side apply: computing a value's field set, comparing two values, merging an
//! applied value into a live one, and pruning.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::set::{FieldSet, display_element, field_element, key_element, value_element};
use crate::patch::shape::{self, Fields, List, Shape};

/// How a value is traversed, according to its schema.
enum View<'a, 's> {
    /// An object, traversed field by field.
    Fields(&'a Map<String, Value>, Fields<'s>),
    /// An associative list or a set, traversed item by item. The map gives each item's position in the list, keyed by
    /// the path element that identifies the item.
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
    let mut keys = Map::new();
    // The map sorts the keys, as the `k:{…}` syntax requires.
    for key in list.keys() {
        let value = match (item.get(key), list.default_key(key)) {
            (Some(value), _) if !value.is_null() => value.clone(),
            (_, Some(default)) => default,
            _ => continue,
        };
        keys.insert(key.to_owned(), value);
    }
    if keys.is_empty() {
        return Err(format!(
            "associative list with keys has an element that omits all key fields {:?} (and doesn't have default values for any key fields)",
            list.keys()
        ));
    }
    Ok(key_element(&keys))
}

/// Returns the path element that identifies an item. [`view`] must already have accepted the list, which guarantees
/// that the item has a key.
fn element(item: &Value, list: Option<List<'_>>) -> String {
    match list {
        Some(list) => item_element(item, list).unwrap_or_default(),
        None => value_element(item),
    }
}

fn item_shape(list: Option<List<'_>>) -> Option<Shape<'_>> {
    list.and_then(List::item)
}

/// Returns the paths that an applied value sets. The field path in an error message is assembled as the error
/// propagates, so that no path strings are built on success.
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
                    .find(|it| !seen.insert(it.clone()));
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

/// Returns every path in a value, for values that were added or removed entirely.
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

/// Collects the paths of the atomic lists and maps in an applied value, which would replace the live values entirely.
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
    let mut comparison = Comparison::default();
    if old == new {
        return comparison;
    }
    // A list whose items lack keys is compared as an atomic value.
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
        let shape = shape::field(fields, name);
        match new.get(name) {
            Some(after) => {
                let child = compare(before, after, shape);
                comparison.insert(&field_element(name), child);
            }
            None => comparison
                .removed
                .insert(field_element(name), all_paths(before, shape)),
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
            // Clone only the live fields that the configuration does not set. The recursive merge copies the remaining
            // fields; cloning them here too would copy each value once per level of nesting.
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
            // Order the merged items as in the applied list. Place each item that exists only in the live list as early
            // as possible, but after the items that preceded it in the live list. That constraint may not hold if the
            // applied list reorders the items that both lists contain.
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

/// Removes the fields that are in `last`, the applier's previous field set, and that no manager owns.
pub(super) fn prune(
    value: &mut Value,
    last: &FieldSet,
    managed: Option<&FieldSet>,
    shape: Option<Shape<'_>>,
) {
    let managed_child = |element: &str| managed.and_then(|set| set.children.get(element));
    // The parts of the `View` that do not borrow `value`. They are extracted so that `value` can be mutated below.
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
                    None if last.member => {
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
