//! What is different between two objects, place by place.
//!
//! Maps are looked into, an absent one being as an empty one; everything else is one value, lists too: what belongs
//! together in a list only its kind knows. What the server counts and stamps on every write is no difference.

use serde_json::{Map, Value};
use trireme_model::meta::map_mut;

/// In `metadata`: written anew by each attempt.
const STAMPS: [&str; 4] = [
    "creationTimestamp",
    "generation",
    "managedFields",
    "resourceVersion",
];

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Difference(Vec<Place>);

#[derive(Clone, Debug, PartialEq)]
struct Place {
    path: Vec<String>,
    /// `None` where there is nothing.
    from: Option<Value>,
    to: Option<Value>,
}

impl Difference {
    pub fn between(old: &Value, new: &Value) -> Difference {
        let mut places = Vec::new();
        compare(&mut Vec::new(), Some(old), Some(new), &mut places);
        // Maps have no order of their own.
        places.sort_by(|one, other| one.path.cmp(&other.path));
        Difference(places)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the object has at every place what was there before.
    pub fn fits(&self, object: &Value) -> bool {
        self.0.iter().all(|place| {
            let mut found = Some(object);
            for field in &place.path {
                found = match found {
                    Some(Value::Object(map)) => map.get(field),
                    // Another value stands where a map would have to be.
                    Some(_) => return false,
                    None => None,
                };
            }
            found == place.from.as_ref()
        })
    }

    /// Makes the object different in the same way.
    pub fn apply(&self, object: &mut Value) {
        for place in &self.0 {
            let Some((last, parents)) = place.path.split_last() else {
                *object = place.to.clone().unwrap_or_default();
                continue;
            };
            let parent = parents.iter().fold(&mut *object, |value, field| {
                map_mut(value).entry(field).or_insert(Value::Null)
            });
            match &place.to {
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
    places: &mut Vec<Place>,
) {
    let nothing = Map::new();
    let inside = match (old, new) {
        (Some(Value::Object(old)), Some(Value::Object(new))) => Some((old, new)),
        (None, Some(Value::Object(new))) if !new.is_empty() => Some((&nothing, new)),
        _ => None,
    };
    let Some((old_map, new_map)) = inside else {
        if old != new {
            places.push(Place {
                path: path.clone(),
                from: old.cloned(),
                to: new.cloned(),
            });
        }
        return;
    };
    let gone = old_map.keys().filter(|field| !new_map.contains_key(*field));
    for field in new_map.keys().chain(gone) {
        let stamp = path.len() == 1 && path[0] == "metadata" && STAMPS.contains(&field.as_str());
        if !stamp {
            path.push(field.clone());
            compare(path, old_map.get(field), new_map.get(field), places);
            path.pop();
        }
    }
}

/// Whether two objects are the same but for their version and the times in their managed fields.
pub(super) fn same(one: &Value, other: &Value) -> bool {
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
        && bare(one.get("metadata")) == bare(other.get("metadata"))
}

fn bare(metadata: Option<&Value>) -> Value {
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
    fn a_difference_is_that_of_its_places() {
        let one = Difference::between(&json!({"a": {"x": 1}}), &json!({"a": {"x": 2}}));
        let beside = json!({"a": {"x": 1, "y": 7}, "b": []});
        let mut changed = beside.clone();
        changed["a"]["x"] = 2.into();
        assert_eq!(one, Difference::between(&beside, &changed));
        assert!(one.fits(&beside));
        // From another value it is another one.
        let from_three = Difference::between(&json!({"a": {"x": 3}}), &json!({"a": {"x": 2}}));
        assert_ne!(one, from_three);
        assert!(!from_three.fits(&beside));
    }

    #[test]
    fn applied_it_makes_what_it_was_taken_from() {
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
                let difference = Difference::between(old, new);
                assert_eq!(difference.is_empty(), old == new, "{old} {new}");
                assert!(difference.fits(old), "{old} {new}");
                let mut made = old.clone();
                difference.apply(&mut made);
                assert_eq!(&made, new, "from {old}");
            }
        }
    }

    #[test]
    fn an_absent_map_is_as_an_empty_one() {
        let labelled = json!({"metadata": {"labels": {"x": "1"}}});
        let difference = Difference::between(&json!({"metadata": {}}), &labelled);
        let mut other = json!({"metadata": {"labels": {"y": "2"}}});
        assert!(difference.fits(&other));
        difference.apply(&mut other);
        assert_eq!(other, json!({"metadata": {"labels": {"x": "1", "y": "2"}}}));
        assert!(!difference.fits(&json!({"metadata": {"labels": 3}})));
    }

    #[test]
    fn stamps_are_no_difference_and_lists_are_one_value() {
        let object = |version: &str, list: Value| json!({"metadata": {"resourceVersion": version, "generation": 1}, "l": list});
        let one = object("1", json!([1]));
        assert!(Difference::between(&one, &object("2", json!([1]))).is_empty());
        let longer = Difference::between(&one, &object("2", json!([1, 2])));
        assert!(!longer.fits(&object("1", json!([3]))));
    }

    #[test]
    fn versions_and_times_of_managers_do_not_count() {
        let one = json!({"metadata": {"name": "a", "resourceVersion": "1", "managedFields": [{"time": "x", "manager": "m"}]}, "spec": 1});
        let mut other = one.clone();
        other["metadata"]["resourceVersion"] = "2".into();
        other["metadata"]["managedFields"][0]["time"] = "y".into();
        assert!(same(&one, &other));
        other["metadata"]["managedFields"][0]["manager"] = "n".into();
        assert!(!same(&one, &other));
        assert!(!same(
            &one,
            &json!({"metadata": one["metadata"], "spec": 1, "status": {}})
        ));
        assert!(!same(&one, &json!({"metadata": one["metadata"]})));
    }
}
