//! Helpers for table cells that several kinds share.

use serde_json::{Map, Value};
use trireme_model::selector::LabelSelector;

/// Maximum number of addresses or ports that a table cell lists. The rest are summarized as `+ n more...`.
const MAX_LISTED: usize = 3;

pub(crate) fn list<'a>(object: &'a Value, field: &str) -> &'a [Value] {
    object[field].as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn string<'a>(object: &'a Value, field: &str) -> &'a str {
    object[field].as_str().unwrap_or_default()
}

pub(crate) fn number(object: &Value, field: &str) -> i64 {
    object[field].as_i64().unwrap_or_default()
}

pub(crate) fn entries(object: &Value, field: &str) -> usize {
    object[field].as_object().map_or(0, Map::len)
}

pub(crate) fn or<'a>(text: &'a str, otherwise: &'a str) -> &'a str {
    if text.is_empty() { otherwise } else { text }
}

pub(crate) fn strings<'a>(object: &'a Value, field: &str) -> Vec<&'a str> {
    list(object, field)
        .iter()
        .filter_map(Value::as_str)
        .collect()
}

/// Formats a value for a custom resource's string column: strings and null are unchanged, and other values become JSON.
pub(crate) fn as_json(value: &Value) -> Value {
    match value {
        Value::Null | Value::String(_) => value.clone(),
        other => other.to_string().into(),
    }
}

/// Returns a workload's `replicas`, which defaults to 1.
pub(crate) fn replicas(spec: &Value) -> i64 {
    spec["replicas"].as_i64().unwrap_or(1)
}

/// Returns two table cells for a workload's pod template: the comma-separated container names and the comma-separated
/// images.
pub(crate) fn containers(spec: &Value) -> [Value; 2] {
    let containers = list(&spec["template"]["spec"], "containers");
    ["name", "image"].map(|field| {
        let parts: Vec<&str> = containers.iter().map(|c| string(c, field)).collect();
        parts.join(",").into()
    })
}

pub(crate) fn selector(selector: &Value) -> String {
    match LabelSelector::from_json(selector) {
        Ok(selector) => or(&selector.to_string(), "<none>").to_string(),
        Err(_) => "<error>".to_string(),
    }
}

/// Joins up to `MAX_LISTED` items with commas and appends the number of omitted items. Returns `placeholder` if there
/// are no items.
pub(crate) fn abridged(all: &[String], placeholder: &str) -> String {
    if all.len() > MAX_LISTED {
        let (displayed, rest) = all.split_at(MAX_LISTED);
        return format!("{} + {} more...", displayed.join(","), rest.len());
    }
    or(&all.join(","), placeholder).to_string()
}
