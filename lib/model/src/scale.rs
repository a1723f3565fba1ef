//! The `scale` subresource: conversion between an object and its `autoscaling/v1` Scale.

use serde_json::{Map, Value, json};

use crate::json::value_at;
use crate::kinds::{self, Kind, Origin};
use crate::meta::map_mut;
use crate::selector::{LabelSelector, format_label_map};
use crate::status::Status;

/// Returns the dot-separated paths of the desired and the current replica count.
pub fn replica_paths(kind: &Kind) -> (&str, &str) {
    if let Origin::Custom(custom) = kind.origin()
        && let Some(paths) = custom.scale_paths()
    {
        return (&paths.spec_replicas, &paths.status_replicas);
    }
    ("spec.replicas", "status.replicas")
}

/// Returns the label selector of an object's pods as a string.
pub fn selector(kind: &Kind, object: &Value) -> Option<String> {
    if let Origin::Custom(custom) = kind.origin() {
        let path = custom.scale_paths()?.selector.as_ref()?;
        return Some(value_at(object, path)?.as_str()?.to_owned());
    }

    let selector = object.get("spec")?.get("selector")?;
    if kind == kinds::REPLICATION_CONTROLLER {
        return Some(format_label_map(selector));
    }
    Some(LabelSelector::from_json(selector).ok()?.to_string())
}

/// Returns the `autoscaling/v1` Scale of an object whose kind has a scale subresource.
pub fn scale_of(kind: &Kind, object: &Value) -> Value {
    let source = object.get("metadata").and_then(Value::as_object);
    let mut metadata = Map::new();
    for field in [
        "name",
        "namespace",
        "uid",
        "resourceVersion",
        "creationTimestamp",
    ] {
        if let Some(value) = source.and_then(|source| source.get(field)) {
            metadata.insert(field.to_owned(), value.clone());
        }
    }

    let number = |path: &str| {
        path.split('.')
            .try_fold(object, |value, field| value.get(field))?
            .as_i64()
    };
    let (desired, current) = replica_paths(kind);
    let default_replicas = if kind.is_from_crd() { 0 } else { 1 };
    let mut status = json!({"replicas": number(current).unwrap_or(0)});
    if let Some(selector) = selector(kind, object) {
        status["selector"] = selector.into();
    }

    json!({
        "apiVersion": "autoscaling/v1",
        "kind": "Scale",
        "metadata": metadata,
        "spec": {"replicas": number(desired).unwrap_or(default_replicas)},
        "status": status,
    })
}

/// Fails if a custom resource does not set the field that holds its desired replica count. The `scale` subresource of a
/// custom resource has no default for that count.
pub fn check_scale(kind: &Kind, object: &Value) -> Result<(), Status> {
    let (path, _) = replica_paths(kind);
    let found = path
        .split('.')
        .try_fold(object, |value, field| value.get(field));
    if found.is_none() && kind.is_from_crd() {
        let reason = format!("the spec replicas field \".{path}\" does not exist");
        return Err(Status::internal(reason));
    }
    Ok(())
}

/// Copies the replica count from `scale` to `object`. The caller must check the Scale's `uid` and
/// `resourceVersion` preconditions.
pub fn merge_scale(kind: &Kind, object: &mut Value, scale: &Value) {
    let replicas = scale
        .get("spec")
        .and_then(|spec| spec.get("replicas"))
        .and_then(Value::as_i64)
        .unwrap_or(0);
    let (path, _) = replica_paths(kind);
    let (outer, name) = path.rsplit_once('.').unwrap_or(("", path));
    let mut map = map_mut(object);
    for field in outer.split('.').filter(|field| !field.is_empty()) {
        map = map_mut(map.entry(field).or_insert_with(|| json!({})));
    }
    map.insert(name.to_owned(), replicas.into());
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn scale_has_the_selector_as_a_string() {
        let deployment = json!({"metadata": {"name": "a", "namespace": "n", "uid": "u", "labels": {"x": "y"}},
            "spec": {"replicas": 0, "selector": {"matchLabels": {"b": "2", "a": "1"}}}, "status": {"replicas": 3}});
        let mut scale = scale_of(kinds::DEPLOYMENT, &deployment);
        assert_eq!(scale["spec"]["replicas"], 0);
        assert_eq!(
            scale["status"],
            json!({"replicas": 3, "selector": "a=1,b=2"})
        );
        assert!(scale["metadata"].get("labels").is_none());
        scale["spec"]["replicas"] = json!(5);
        let mut scaled = deployment.clone();
        merge_scale(kinds::DEPLOYMENT, &mut scaled, &scale);
        assert_eq!(scaled["spec"]["replicas"], 5);
    }
}
