//! Field-level diffs between two objects, used to cache admission decisions.
//!
//! Maps are compared recursively, and an absent map equals an empty map. All other values are compared as a whole. This
//! includes lists, because matching up list items would require the merge keys of each kind. Metadata that the server
//! sets on every write is ignored.

use serde_json::{Map, Value};
use trireme_model::meta::map_mut;

/// Fields of `metadata` that the server sets each time it attempts a write. Diffs between objects ignore these fields.
const SERVER_SET_FIELDS: [&str; 4] = [
    "creationTimestamp",
    "generation",
    "managedFields",
    "resourceVersion",
];

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Diff(Vec<FieldChange>);

#[derive(Clone, Debug, PartialEq)]
struct FieldChange {
    path: Vec<String>,
    /// The old value. `None` if the field was absent.
    from: Option<Value>,
    to: Option<Value>,
}

impl Diff {
    pub fn between(old: &Value, new: &Value) -> Diff {
        let mut changes = Vec::new();
        compare(&mut Vec::new(), Some(old), Some(new), &mut changes);
        // The order of map keys is not significant, so sort the changes by path. Equivalent diffs then compare equal.
        changes.sort_by(|one, other| one.path.cmp(&other.path));
        Diff(changes)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if every field that the diff changes still has its old value in `object`.
    pub fn applies_to(&self, object: &Value) -> bool {
        self.0.iter().all(|change| {
            let mut found = Some(object);
            for field in &change.path {
                found = match found {
                    Some(Value::Object(map)) => map.get(field),
                    // The diff does not apply, because a value on the path to the changed field is not a JSON object in
                    // `object`.
                    Some(_) => return false,
                    None => None,
                };
            }
            found == change.from.as_ref()
        })
    }

    /// Applies the diff to `object`.
    pub fn apply(&self, object: &mut Value) {
        for change in &self.0 {
            let Some((last, parents)) = change.path.split_last() else {
                *object = change.to.clone().unwrap_or_default();
                continue;
            };
            let parent = parents.iter().fold(&mut *object, |value, field| {
                map_mut(value).entry(field).or_insert(Value::Null)
            });
            match &change.to {
                Some(value) => map_mut(parent).insert(last.clone(), value.clone()),
                None => map_mut(parent).remove(last),
            };
        }
    }
}

fn compare(
    path: &mut Vec<String>,
    old: Option<&Value>,
    new: Option<&Value>,
    changes: &mut Vec<FieldChange>,
) {
    let empty = Map::new();
    let maps = match (old, new) {
        (Some(Value::Object(old)), Some(Value::Object(new))) => Some((old, new)),
        (None, Some(Value::Object(new))) if !new.is_empty() => Some((&empty, new)),
        _ => None,
    };
    let Some((old_map, new_map)) = maps else {
        if old != new {
            changes.push(FieldChange {
                path: path.clone(),
                from: old.cloned(),
                to: new.cloned(),
            });
        }
        return;
    };

    let removed = old_map.keys().filter(|field| !new_map.contains_key(*field));
    for field in new_map.keys().chain(removed) {
        let is_server_set =
            path.len() == 1 && path[0] == "metadata" && SERVER_SET_FIELDS.contains(&field.as_str());
        if !is_server_set {
            path.push(field.clone());
            compare(path, old_map.get(field), new_map.get(field), changes);
            path.pop();
        }
    }
}

/// Returns true if two objects are equal, ignoring `resourceVersion` and the timestamps in `managedFields`.
pub(super) fn equal_ignoring_version(one: &Value, other: &Value) -> bool {
    let (Some(one), Some(other)) = (one.as_object(), other.as_object()) else {
        return one == other;
    };
    let rest = |map: &serde_json::Map<String, Value>| {
        map.iter().filter(|(key, _)| *key != "metadata").count()
    };
    rest(one) == rest(other)
        && one
            .iter()
            .filter(|(key, _)| *key != "metadata")
            .all(|(key, value)| other.get(key) == Some(value))
        && stable_metadata(one.get("metadata")) == stable_metadata(other.get("metadata"))
}

fn stable_metadata(metadata: Option<&Value>) -> Value {
    let mut metadata = metadata.cloned().unwrap_or_default();
    if let Some(map) = metadata.as_object_mut() {
        map.remove("resourceVersion");
        for entry in map
            .get_mut("managedFields")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            if let Some(entry) = entry.as_object_mut() {
                entry.remove("time");
            }
        }
    }
    metadata
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn diff_depends_only_on_changed_fields() {
        let one = Diff::between(&json!({"a": {"x": 1}}), &json!({"a": {"x": 2}}));
        let with_other_fields = json!({"a": {"x": 1, "y": 7}, "b": []});
        let mut changed = with_other_fields.clone();
        changed["a"]["x"] = 2.into();
        assert_eq!(one, Diff::between(&with_other_fields, &changed));
        assert!(one.applies_to(&with_other_fields));
        // Two diffs that set a field to the same new value are still different if their old values differ.
        let from_three = Diff::between(&json!({"a": {"x": 3}}), &json!({"a": {"x": 2}}));
        assert_ne!(one, from_three);
        assert!(!from_three.applies_to(&with_other_fields));
    }

    #[test]
    fn applying_diff_reproduces_new_object() {
        let values = [
            json!({}),
            json!({"a": 1}),
            json!({"a": {}}),
            json!({"a": {"x": {"y": [1, 2]}}}),
            json!({"a": {"x": {"y": [2], "z": null}}, "b": "c"}),
            json!({"metadata": {"labels": {"x": "y"}}}),
            json!({"metadata": {"name": "n"}, "a": {"x": 5}}),
            json!(null),
        ];
        for old in &values {
            for new in &values {
                let diff = Diff::between(old, new);
                assert_eq!(diff.is_empty(), old == new, "{old} {new}");
                assert!(diff.applies_to(old), "{old} {new}");
                let mut result = old.clone();
                diff.apply(&mut result);
                assert_eq!(&result, new, "from {old}");
            }
        }
    }

    #[test]
    fn absent_map_equals_empty_map() {
        let labelled = json!({"metadata": {"labels": {"x": "1"}}});
        let diff = Diff::between(&json!({"metadata": {}}), &labelled);
        let mut other = json!({"metadata": {"labels": {"y": "2"}}});
        assert!(diff.applies_to(&other));
        diff.apply(&mut other);
        assert_eq!(other, json!({"metadata": {"labels": {"x": "1", "y": "2"}}}));
        assert!(!diff.applies_to(&json!({"metadata": {"labels": 3}})));
    }

    #[test]
    fn server_set_fields_are_ignored_and_lists_are_atomic() {
        let object = |version: &str, list: Value| json!({"metadata": {"resourceVersion": version, "generation": 1}, "l": list});
        let one = object("1", json!([1]));
        assert!(Diff::between(&one, &object("2", json!([1]))).is_empty());
        let longer = Diff::between(&one, &object("2", json!([1, 2])));
        assert!(!longer.applies_to(&object("1", json!([3]))));
    }

    #[test]
    fn equality_ignores_resource_version_and_manager_times() {
        let one = json!({"metadata": {"name": "a", "resourceVersion": "1", "managedFields": [{"time": "x", "manager": "m"}]}, "spec": 1});
        let mut other = one.clone();
        other["metadata"]["resourceVersion"] = "2".into();
        other["metadata"]["managedFields"][0]["time"] = "y".into();
        assert!(equal_ignoring_version(&one, &other));
        other["metadata"]["managedFields"][0]["manager"] = "n".into();
        assert!(!equal_ignoring_version(&one, &other));
        assert!(!equal_ignoring_version(
            &one,
            &json!({"metadata": one["metadata"], "spec": 1, "status": {}})
        ));
        assert!(!equal_ignoring_version(
            &one,
            &json!({"metadata": one["metadata"]})
        ));
    }
}
