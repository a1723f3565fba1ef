//! Building blocks for the defaults of each kind, and the defaults of pod specs.

pub(crate) mod pod;
pub(crate) mod pod_resources;

use serde_json::{Map, Value};
use trireme_model::meta::map_mut;

/// Returns the map under `field`, creating it if it is missing.
pub(crate) fn child<'a>(object: &'a mut Value, field: &str) -> &'a mut Map<String, Value> {
    map_mut(
        map_mut(object)
            .entry(field)
            .or_insert_with(|| Value::Object(Map::new())),
    )
}

/// Sets the field if it is missing.
pub(crate) fn default(map: &mut Map<String, Value>, field: &str, value: impl Into<Value>) {
    if !map.contains_key(field) {
        map.insert(field.to_owned(), value.into());
    }
}

/// Sets the field if it is missing or empty. Use this for fields that are non-pointer strings in Kubernetes' Go types,
/// where an empty string means unset.
pub(crate) fn default_text(map: &mut Map<String, Value>, field: &str, value: &str) {
    if text(map, field).is_empty() {
        map.insert(field.to_owned(), value.into());
    }
}

pub(crate) fn text<'a>(map: &'a Map<String, Value>, field: &str) -> &'a str {
    map.get(field).and_then(Value::as_str).unwrap_or("")
}

/// Iterates over the items of a list field, which may be missing.
pub(crate) fn each<'a>(
    map: Option<&'a mut Map<String, Value>>,
    field: &str,
) -> impl Iterator<Item = &'a mut Value> {
    map.and_then(|map| map.get_mut(field))
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
}

/// Applies the defaults of the pod template in a workload's spec.
pub(crate) fn template(spec: &mut Map<String, Value>) {
    if let Some(template) = spec.get_mut("template") {
        pod::spec(child(template, "spec"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_policy_depends_on_image_tag() {
        for (image, policy) in [
            ("nginx", "Always"),
            ("nginx:latest", "Always"),
            ("nginx:1.27", "IfNotPresent"),
            ("localhost:5000/nginx", "Always"),
            ("localhost:5000/nginx:1", "IfNotPresent"),
            ("nginx@sha256:aa", "IfNotPresent"),
            ("nginx:latest@sha256:aa", "Always"),
        ] {
            assert_eq!(pod::pull_policy(image), policy, "{image}");
        }
    }
}
