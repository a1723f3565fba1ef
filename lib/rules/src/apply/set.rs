//! Sets of field paths, and their FieldsV1 encoding in `metadata.managedFields`.
//!
//! Path elements use the FieldsV1 syntax: `f:name` for a field, `k:{"name":"a"}` for a list item identified by keys,
//! `v:"a"` for an item of a set.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Serializer as _;
use serde_json::{Map, Value};
use trireme_model::status::abbreviated;

/// A set of field paths, stored as a tree with one path element per level. `member` is true if the path from the root
/// to this node is itself in the set, and not only a prefix of other paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FieldSet {
    pub member: bool,
    pub children: BTreeMap<String, FieldSet>,
}

/// Maximum nesting depth that is parsed from `managedFields`. It is greater than the depth of any kind, and low enough
/// that recursion cannot overflow the stack.
const MAX_DEPTH: usize = 64;
const TYPICAL_KEY_ELEMENT_BYTES: usize = 48;

pub(super) fn field_element(name: &str) -> String {
    ["f:", name].concat()
}

pub(super) fn value_element(value: &Value) -> String {
    format!("v:{value}")
}

/// Returns the path element of a list item with these key fields, which must be sorted by name.
pub(super) fn key_element(keys: &[(&str, Cow<'_, Value>)]) -> String {
    let mut element = Vec::with_capacity(TYPICAL_KEY_ELEMENT_BYTES);
    element.extend_from_slice(b"k:");
    let fields = keys.iter().map(|(name, value)| (name, value));
    // Writing strings and JSON values to a `Vec` cannot fail, and results in UTF-8.
    let _ = serde_json::Serializer::new(&mut element).collect_map(fields);
    String::from_utf8(element).unwrap_or_default()
}

impl FieldSet {
    /// Returns the set that contains only the path ending at this node.
    pub fn leaf() -> FieldSet {
        FieldSet {
            member: true,
            children: BTreeMap::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        !self.member && self.children.is_empty()
    }

    /// Adds the paths in `child` below the path element `element`. Does nothing if `child` is empty.
    pub fn insert(&mut self, element: String, child: FieldSet) {
        if !child.is_empty() {
            self.children.insert(element, child);
        }
    }

    pub fn union(&mut self, other: &FieldSet) {
        self.member |= other.member;
        for (element, child) in &other.children {
            match self.children.get_mut(element) {
                Some(existing) => existing.union(child),
                None => {
                    self.children.insert(element.clone(), child.clone());
                }
            }
        }
    }

    /// Like [`FieldSet::union`], but consumes `other` to avoid a copy.
    pub fn absorb(&mut self, other: FieldSet) {
        match self.is_empty() {
            true => *self = other,
            false => self.union(&other),
        }
    }

    /// Removes the named fields and their descendants.
    pub fn remove_fields(&mut self, names: &[&str]) {
        let is_listed = |element: &str| {
            element
                .strip_prefix("f:")
                .is_some_and(|name| names.contains(&name))
        };
        self.children.retain(|element, _| !is_listed(element));
    }

    /// Removes the paths in `other` from this set. Removing a path does not remove the paths below it, unless `other`
    /// contains those too.
    pub fn difference(&mut self, other: &FieldSet) {
        if other.member {
            self.member = false;
        }
        // Iterate over the smaller of the two sets. One large set may be subtracted from the small sets of thousands of
        // field managers, and iterating over the large set each time would be slow.
        if self.children.len() < other.children.len() {
            return self.children.retain(|element, existing| {
                if let Some(child) = other.children.get(element) {
                    existing.difference(child);
                }
                !existing.is_empty()
            });
        }
        for (element, child) in &other.children {
            if let Some(existing) = self.children.get_mut(element) {
                existing.difference(child);
                if existing.is_empty() {
                    self.children.remove(element);
                }
            }
        }
    }

    pub fn intersection(&self, other: &FieldSet) -> FieldSet {
        let mut common = FieldSet {
            member: self.member && other.member,
            children: BTreeMap::new(),
        };
        for (element, child) in &self.children {
            if let Some(other) = other.children.get(element) {
                common.insert(element.clone(), child.intersection(other));
            }
        }
        common
    }

    /// Parses FieldsV1, skipping malformed parts.
    pub fn from_json(fields: &Value) -> FieldSet {
        FieldSet::read(fields, false, MAX_DEPTH)
    }

    fn read(fields: &Value, below_root: bool, depth: usize) -> FieldSet {
        let Some(map) = fields.as_object() else {
            return FieldSet::default();
        };
        let mut set = FieldSet {
            // In FieldsV1, a path is in the set if its object is empty or contains the key `.`. At the root, an empty
            // object means an empty set.
            member: below_root && (map.is_empty() || map.contains_key(".")),
            children: BTreeMap::new(),
        };
        if depth > 0 {
            for (element, child) in map {
                if element != "." {
                    set.insert(element.clone(), FieldSet::read(child, true, depth - 1));
                }
            }
        }
        set
    }

    /// Serializes the set as FieldsV1.
    pub fn into_json(self) -> Value {
        let mut map = Map::new();
        if self.member && !self.children.is_empty() {
            map.insert(".".to_string(), Value::Object(Map::new()));
        }
        for (element, child) in self.children {
            map.insert(element, child.into_json());
        }
        Value::Object(map)
    }

    /// Returns the number of paths.
    pub fn len(&self) -> usize {
        usize::from(self.member) + self.children.values().map(FieldSet::len).sum::<usize>()
    }

    /// Returns the first `limit` paths in human-readable form, such as `.spec.containers[name="a"].image`.
    pub fn paths(&self, limit: usize) -> Vec<String> {
        let mut paths = Vec::new();
        self.collect("", limit, &mut paths);
        paths
    }

    fn collect(&self, prefix: &str, limit: usize, paths: &mut Vec<String>) {
        if self.member && paths.len() < limit {
            paths.push(prefix.to_string());
        }
        for (element, child) in &self.children {
            if paths.len() == limit {
                return;
            }
            let path = format!("{prefix}{}", display_element(element));
            child.collect(&abbreviated(&path), limit, paths);
        }
    }
}

/// Formats a path element in human-readable form.
pub(super) fn display_element(element: &str) -> String {
    match element.split_once(':') {
        Some(("f", name)) => format!(".{name}"),
        Some(("v", value)) => format!("[={value}]"),
        Some(("k", keys)) => {
            let keys: Map<String, Value> = serde_json::from_str(keys).unwrap_or_default();
            let keys: Vec<String> = keys.iter().map(|(k, v)| format!("{k}={v}")).collect();
            format!("[{}]", keys.join(","))
        }
        Some(("i", index)) => format!("[{index}]"),
        _ => format!(".{element}"),
    }
}
