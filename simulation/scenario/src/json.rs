//! Access to the JSON of objects of any kind.

use serde_json::Value;

/// Returns the items of an array, or none if the value is not an array.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}
