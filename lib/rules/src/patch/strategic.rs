//! Strategic merge patch, as Kubernetes documents it (`sig-api-machinery/strategic-merge-patch.md`).
//!
//! Directives: `$patch` (`replace`, `delete`, `merge`) in maps and list items,
//! `$deleteFromPrimitiveList/<field>`, `$setElementOrder/<field>` and `$retainKeys`.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};
use trireme_model::status::Status;

use super::rejected;
use super::shape::{self, Fields, Patch};

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_FROM: &str = "$deleteFromPrimitiveList/";
const ELEMENT_ORDER: &str = "$setElementOrder/";

/// Maximum total bytes of merge keys that a patch may read from existing lists. The limit is more than enough to read
/// all keys of the largest possible object three times. A patch reads a list more than three times only if the patch
/// repeats a merge key.
const MAX_INDEXED_BYTES: usize = 6 * 1024 * 1024;

/// Counts the bytes of merge keys that a strategic merge patch has read from the object's existing lists, to enforce
/// `MAX_INDEXED_BYTES`.
#[derive(Default)]
pub(super) struct KeyBudget(Cell<usize>);

impl KeyBudget {
    /// Returns the [`identity`] (merge key value or scalar value) of each item of an existing list. Fails if the patch
    /// has now read more than `MAX_INDEXED_BYTES` of such values.
    fn identities(&self, items: &[Value], key: Option<&str>) -> Result<Vec<String>, Status> {
        let all: Vec<String> = items.iter().map(|item| identity(item, key)).collect();
        let bytes: usize = all.iter().map(String::len).sum();
        self.0.set(self.0.get() + bytes);
        if self.0.get() > MAX_INDEXED_BYTES {
            return Err(Status::limit_exceeded(format!(
                "the strategic merge patch reads more than the limit of {MAX_INDEXED_BYTES} bytes of list keys; \
                 specify each list item only once"
            )));
        }
        Ok(all)
    }
}

/// Maps the identity of each list item (its merge key value or scalar value) to the position where that identity first
/// occurs.
fn positions(identities: impl IntoIterator<Item = String>) -> BTreeMap<String, usize> {
    let mut positions = BTreeMap::new();
    for (position, identity) in identities.into_iter().enumerate() {
        positions.entry(identity).or_insert(position);
    }
    positions
}

/// Merges a patch into a map whose schema is `fields`.
pub(super) fn merge_map(
    mut original: Map<String, Value>,
    patch: &Map<String, Value>,
    fields: Fields<'_>,
    budget: &KeyBudget,
) -> Result<Map<String, Value>, Status> {
    match patch.get(DIRECTIVE) {
        None => {}
        Some(Value::String(directive)) if directive == "merge" => {}
        Some(Value::String(directive)) if directive == "delete" => return Ok(Map::new()),
        Some(Value::String(directive)) if directive == "replace" => {
            return Ok(strip_map_directives(patch));
        }
        Some(other) => return Err(unknown_directive(other)),
    }

    retain_keys(&mut original, patch)?;
    let orders = orders(&original, patch, fields, budget)?;
    for (name, value) in patch {
        if let Some(list) = name.strip_prefix(DELETE_FROM) {
            delete_primitives(&mut original, list, value, budget)?;
        } else if let Some(list) = name.strip_prefix(ELEMENT_ORDER) {
            // Only validate the `$setElementOrder` directive here. The list itself is merged when the loop reaches its
            // field, and the order is applied after all fields are merged.
            check_order(patch, list, value, fields)?;
        } else if name != DIRECTIVE && name != RETAIN_KEYS {
            merge_field(&mut original, name, value, fields, budget)?;
        }
    }

    for order in orders {
        if let Some(Value::Array(items)) = original.get_mut(order.list) {
            *items = order.sort(std::mem::take(items));
        }
    }
    Ok(original)
}

fn merge_field(
    original: &mut Map<String, Value>,
    name: &str,
    value: &Value,
    fields: Fields<'_>,
    budget: &KeyBudget,
) -> Result<(), Status> {
    if value.is_null() {
        original.remove(name);
        return Ok(());
    }
    let merged = match (original.remove(name), value) {
        (Some(Value::Object(_)), Value::Object(_)) if shape::is_replaced(fields, name) => {
            strip_directives(value)
        }
        (Some(Value::Object(before)), Value::Object(patch)) => Value::Object(merge_map(
            before,
            patch,
            shape::patched_fields(fields, name),
            budget,
        )?),
        (Some(Value::Array(before)), Value::Array(patch)) => Value::Array(merge_list(
            before,
            patch,
            shape::patched_list(fields, name),
            budget,
        )?),
        (_, value) => strip_directives(value),
    };
    original.insert(name.to_string(), merged);
    Ok(())
}

/// Returns the merge key of a list, or `None` for a list of scalars.
fn merge_key(fields: Fields<'_>, list: &str) -> Option<&'static str> {
    match shape::patched_list(fields, list) {
        Patch::ByKey(key, _) => Some(key),
        Patch::Add | Patch::Replace => None,
    }
}

fn merge_list(
    original: Vec<Value>,
    patch: &[Value],
    strategy: Patch,
    budget: &KeyBudget,
) -> Result<Vec<Value>, Status> {
    match strategy {
        Patch::ByKey(key, fields) => merge_items(original, patch, key, fields, budget),
        Patch::Add => {
            let mut present = BTreeSet::from_iter(budget.identities(&original, None)?);
            let mut merged = original;
            for value in patch {
                if present.insert(identity(value, None)) {
                    merged.push(value.clone());
                }
            }
            Ok(merged)
        }
        Patch::Replace => Ok(patch
            .iter()
            .filter(|item| item.get(DIRECTIVE).is_none_or(Value::is_object))
            .map(strip_directives)
            .collect()),
    }
}

fn merge_items(
    original: Vec<Value>,
    patch: &[Value],
    key: &str,
    item_fields: Fields<'_>,
    budget: &KeyBudget,
) -> Result<Vec<Value>, Status> {
    let mut deleted = BTreeSet::new();
    let mut additions: Vec<&Map<String, Value>> = Vec::new();
    let mut replaces_list = false;
    for item in patch {
        let Value::Object(item) = item else {
            return Err(rejected(&format!(
                "item of a list with merge key {key:?} is not a map: {item}"
            )));
        };
        match item.get(DIRECTIVE) {
            None => additions.push(item),
            Some(Value::String(directive)) if directive == "merge" => additions.push(item),
            Some(Value::String(directive)) if directive == "replace" => {
                // With a `replace` directive, the other items of the patch replace the whole list, even if some of them
                // have the same merge key.
                replaces_list = true;
                if item.len() > 1 {
                    additions.push(item);
                }
            }
            Some(Value::String(directive)) if directive == "delete" => {
                deleted.insert(key_of(item, key)?.to_string());
            }
            Some(other) => return Err(unknown_directive(other)),
        }
    }

    if replaces_list {
        let items = additions.into_iter();
        return Ok(items
            .map(|item| Value::Object(strip_map_directives(item)))
            .collect());
    }

    let (identities, mut merged): (Vec<String>, Vec<Value>) = budget
        .identities(&original, Some(key))?
        .into_iter()
        .zip(original)
        .filter(|(identity, _)| !deleted.contains(identity))
        .unzip();
    let mut positions = positions(identities);
    for item in additions {
        let merge_key_value = key_of(item, key)?.to_string();
        let position = positions.get(&merge_key_value).copied();
        match position.map(|index| (index, merged[index].take())) {
            Some((index, Value::Object(existing))) => {
                merged[index] = Value::Object(merge_map(existing, item, item_fields, budget)?);
            }
            Some((index, _)) => merged[index] = Value::Object(strip_map_directives(item)),
            None => {
                positions.insert(merge_key_value, merged.len());
                merged.push(Value::Object(strip_map_directives(item)));
            }
        }
    }
    Ok(merged)
}

fn key_of<'a>(item: &'a Map<String, Value>, key: &str) -> Result<&'a Value, Status> {
    item.get(key).filter(|v| !v.is_null()).ok_or_else(|| {
        rejected(&format!(
            "map: {} does not contain declared merge key: {key}",
            Value::Object(item.clone())
        ))
    })
}

/// Removes the fields that `$retainKeys` does not list.
fn retain_keys(
    original: &mut Map<String, Value>,
    patch: &Map<String, Value>,
) -> Result<(), Status> {
    let Some(keys) = patch.get(RETAIN_KEYS) else {
        return Ok(());
    };
    let malformed = || Status::bad_request("invalid patch format of retainKeys");
    let keys: BTreeSet<&str> = keys
        .as_array()
        .ok_or_else(malformed)?
        .iter()
        .map(|key| key.as_str().ok_or_else(malformed))
        .collect::<Result<_, _>>()?;
    let contradicts = patch.iter().any(|(name, value)| {
        !name.starts_with('$') && !value.is_null() && !keys.contains(name.as_str())
    });
    if contradicts {
        return Err(malformed());
    }
    original.retain(|name, _| keys.contains(name.as_str()));
    Ok(())
}

fn delete_primitives(
    original: &mut Map<String, Value>,
    list: &str,
    to_delete: &Value,
    budget: &KeyBudget,
) -> Result<(), Status> {
    let to_delete = to_delete
        .as_array()
        .ok_or_else(|| Status::bad_request("invalid patch format of primitive list"))?;
    if let Some(Value::Array(items)) = original.get_mut(list) {
        let to_delete: BTreeSet<String> =
            to_delete.iter().map(|item| identity(item, None)).collect();
        let mut identities = budget.identities(items, None)?.into_iter();
        items.retain(|_| {
            identities
                .next()
                .is_some_and(|item_identity| !to_delete.contains(&item_identity))
        });
    }
    Ok(())
}

/// Returns the JSON text that identifies a list item. This is the value of the item's merge key, or the item itself in
/// a list of scalars.
fn identity(item: &Value, key: Option<&str>) -> String {
    key.map_or(item, |key| &item[key]).to_string()
}

/// Checks that `$setElementOrder` is a list that includes every item that the patch sets.
fn check_order(
    patch: &Map<String, Value>,
    list: &str,
    order: &Value,
    fields: Fields<'_>,
) -> Result<(), Status> {
    let malformed = || Status::bad_request("invalid patch format of setElementOrder list");
    let order = order.as_array().ok_or_else(malformed)?;
    let key = merge_key(fields, list);
    let order: BTreeSet<String> = order.iter().map(|entry| identity(entry, key)).collect();
    let items = patch.get(list).and_then(Value::as_array);
    for item in items.into_iter().flatten() {
        let is_directive = item.get(DIRECTIVE).is_some();
        if !is_directive && !order.contains(&identity(item, key)) {
            return Err(malformed());
        }
    }
    Ok(())
}

/// The order in which the items of a list must appear after a strategic merge patch.
struct Order<'a> {
    list: &'a str,
    key: Option<&'static str>,
    /// The order from `$setElementOrder`, or else the order of the patch's own items.
    desired: &'a [Value],
    /// The position of each list item before the patch, keyed by the item's merge key value or scalar value.
    before: BTreeMap<String, usize>,
}

fn orders<'a>(
    original: &Map<String, Value>,
    patch: &'a Map<String, Value>,
    fields: Fields<'_>,
    budget: &KeyBudget,
) -> Result<Vec<Order<'a>>, Status> {
    let order = |(name, requested): (&'a String, &'a Value)| {
        let requested = requested.as_array()?;
        let list = match name.strip_prefix(ELEMENT_ORDER) {
            Some(list) => list,
            None if patch.contains_key(&format!("{ELEMENT_ORDER}{name}"))
                || requested.iter().any(|item| item[DIRECTIVE] == "replace")
                || matches!(shape::patched_list(fields, name), Patch::Replace) =>
            {
                return None;
            }
            None => name.as_str(),
        };
        let key = merge_key(fields, list);
        let before = budget.identities(original.get(list)?.as_array()?, key);
        Some(before.map(|before| Order {
            list,
            key,
            desired: requested,
            before: positions(before),
        }))
    };
    patch.iter().filter_map(order).collect()
}

impl Order<'_> {
    /// Sorts the merged items. If an item is not mentioned in the patch, it stays ahead of every mentioned item that it
    /// preceded in the original list. New items are placed as early as possible.
    fn sort(&self, items: Vec<Value>) -> Vec<Value> {
        let mut sorted = Vec::with_capacity(items.len());
        let mut mentioned = Vec::new();
        let mut others = Vec::new();
        let ranks = positions(self.desired.iter().map(|item| identity(item, self.key)));
        for item in items {
            let item_identity = identity(&item, self.key);
            let position = self.before.get(&item_identity).copied();
            match ranks.get(&item_identity).copied() {
                Some(rank) => mentioned.push((rank, position, item)),
                None => others.push((position, item)),
            }
        }
        mentioned.sort_by_key(|(rank, ..)| *rank);
        let mut others = others.into_iter().peekable();
        for (_, position, item) in mentioned {
            while let Some((_, other)) = others.next_if(|(other, _)| *other < position) {
                sorted.push(other);
            }
            sorted.push(item);
        }
        sorted.extend(others.map(|(_, item)| item));
        sorted
    }
}

fn unknown_directive(directive: &Value) -> Status {
    Status::bad_request(format!("unknown patch type found: {directive}"))
}

/// Returns a copy of a value from the patch, with all patch directives and null fields removed. This function is used
/// when the original object has no corresponding value to merge with.
fn strip_directives(value: &Value) -> Value {
    match value {
        Value::Object(map) => Value::Object(strip_map_directives(map)),
        Value::Array(items) => Value::Array(
            items
                .iter()
                .filter(|item| {
                    // Drop items that are only a `delete` directive or a `replace` marker.
                    match item.get(DIRECTIVE).and_then(Value::as_str) {
                        Some("delete") => false,
                        Some("replace") => item.as_object().is_some_and(|map| map.len() > 1),
                        _ => true,
                    }
                })
                .map(strip_directives)
                .collect(),
        ),
        other => other.clone(),
    }
}

fn strip_map_directives(map: &Map<String, Value>) -> Map<String, Value> {
    map.iter()
        .filter(|(name, value)| {
            let directive = *name == DIRECTIVE
                || *name == RETAIN_KEYS
                || name.starts_with(DELETE_FROM)
                || name.starts_with(ELEMENT_ORDER);
            !directive && !value.is_null()
        })
        .map(|(name, value)| (name.clone(), strip_directives(value)))
        .collect()
}
