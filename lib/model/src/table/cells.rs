//! What the cells of several kinds are made of.

use serde_json::{Map, Value};

use crate::selector::LabelSelector;

/// How many addresses or ports are listed before `+ n more...`.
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

/// How a custom resource's column of type string shows a value: text as it is, lists as JSON, nothing as nothing.
pub(crate) fn as_json(value: &Value) -> Value {
    match value {
        Value::Null | Value::String(_) => value.clone(),
        other => other.to_string().into(),
    }
}

/// Of a workload; one where the field is missing, as it is defaulted.
pub(crate) fn replicas(spec: &Value) -> i64 {
    spec["replicas"].as_i64().unwrap_or(1)
}

/// Names and images of a template's containers.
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

/// Labels as a selector that asks for them: `a=b,c=d`.
pub(crate) fn label_map(labels: &Value) -> String {
    let pairs: Vec<String> = labels
        .as_object()
        .into_iter()
        .flatten()
        .map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default()))
        .collect();
    or(&pairs.join(","), "<none>").to_string()
}

/// The first few, and how many more there are.
pub(crate) fn abridged(all: &[String], none: &str) -> String {
    if all.len() > MAX_LISTED {
        let (shown, rest) = all.split_at(MAX_LISTED);
        return format!("{} + {} more...", shown.join(","), rest.len());
    }
    or(&all.join(","), none).to_string()
}
