//! Access to the JSON of objects of any kind.

use serde_json::Value;

/// Returns a string, or an empty one if the value is not a string.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the value of a field such as `spec.ports[0]`, as the manifest spells it, or `Null`.
pub(crate) fn field<'a>(object: &'a Value, path: &str) -> &'a Value {
    let pointer = format!("/{}", path.replace(['.', '['], "/").replace(']', ""));
    object.pointer(&pointer).unwrap_or(&Value::Null)
}

/// Returns the items of the array at `pointer`, or none if there is no such array.
pub(crate) fn items_mut<'a>(object: &'a mut Value, pointer: &str) -> &'a mut [Value] {
    match object.pointer_mut(pointer) {
        Some(Value::Array(items)) => items,
        _ => &mut [],
    }
}

/// Removes a field, and returns its value or `Null`.
pub(crate) fn remove(map: &mut Value, field: &str) -> Value {
    map.as_object_mut()
        .and_then(|fields| fields.remove(field))
        .unwrap_or_default()
}
