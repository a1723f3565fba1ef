//! Accessors for JSON objects that treat a missing field like its zero value, as Kubernetes does.

use serde_json::Value;

use crate::meta::map_mut;

/// Returns the items of a list, or an empty slice for any other value.
#[inline]
pub fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns a string field, or an empty string if it is missing.
#[inline]
pub fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or("")
}

/// Copies a top-level field from the stored object `old` to `new`. Removes the field from `new` if `old` does not have
/// it.
#[inline]
pub fn restore_field(new: &mut Value, old: &Value, field: &str) {
    match old.get(field) {
        Some(value) => map_mut(new).insert(field.to_owned(), value.clone()),
        None => map_mut(new).remove(field),
    };
}

/// Returns the value at a dot-separated path.
pub fn value_at<'a>(object: &'a Value, path: &str) -> Option<&'a Value> {
    path.split('.')
        .try_fold(object, |value, field| value.get(field))
}
