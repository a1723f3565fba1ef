//! Access to the fields of an object of any kind.

use serde_json::Value;
use trireme_model::meta;

/// Returns the API group of an object, which is empty for the core group.
pub fn group(object: &Value) -> &str {
    match meta::api_version(object).split_once('/') {
        Some((group, _version)) => group,
        None => "",
    }
}

/// Returns true if an object belongs to one of Kubernetes' own API groups.
pub(crate) fn is_kubernetes(object: &Value) -> bool {
    let group = group(object);
    !group.contains('.') || group.ends_with(".k8s.io")
}

/// Returns the items of a JSON array. Any other value has no items.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Removes `fields` from the map at the JSON pointer `parent`, if that map exists.
pub(crate) fn remove_fields(object: &mut Value, parent: &str, fields: &[&str]) {
    if let Some(Value::Object(map)) = object.pointer_mut(parent) {
        map.retain(|key, _| !fields.contains(&key.as_str()));
    }
}
