//! Objects that are made, labelled and deleted, and nothing else.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::objects::{Objects, STRATEGIC, holds, labelled, name, until};
use crate::{Case, Scene};

pub const CASES: &[Case] = &[
    (
        "Node Lifecycle should run through the lifecycle of a node",
        node,
    ),
    ("ConfigMap should update ConfigMap successfully", config_map),
];

/// Patches a label in, and finds the object by it. Answers the selector.
pub fn label_by_patch(objects: &Objects, made: &Value, media_type: &str) -> Result<String> {
    let name = name(made);
    holds(
        &objects.get(name)?["metadata"],
        &json!({"name": name, "uid": made["metadata"]["uid"]}),
    )?;
    objects.amend(
        made,
        "",
        media_type,
        &json!({"metadata": {"labels": {name: "patched"}}}),
    )?;
    let selector = format!("{name}=patched");
    objects.has(&selector, 1)?;
    Ok(selector)
}

/// The same by an update; it is found among those of all namespaces.
pub fn label_by_update(objects: &Objects, made: &Value) -> Result<String> {
    let name = name(made);
    objects.set(name, &json!({"metadata": {"labels": {name: "updated"}}}))?;
    let selector = format!("{name}=updated");
    objects.everywhere().has(&selector, 1)?;
    Ok(selector)
}

/// Deletes by a name or a query, until nothing has the label.
pub fn remove(objects: &Objects, what: &str, selector: &str) -> Result<()> {
    objects.delete(what)?;
    until(&format!("{what} is gone"), &|| objects.has(selector, 0))
}

/// A first object is patched and deleted by its name, a second one is updated and deleted with its collection.
pub fn twice(objects: &Objects, object: &dyn Fn(&str) -> Value, media_type: &str) -> Result<()> {
    let first = objects.create(object("first"))?;
    remove(
        objects,
        name(&first),
        &label_by_patch(objects, &first, media_type)?,
    )?;
    let selector = label_by_update(objects, &objects.create(object("second"))?)?;
    remove(objects, &labelled(&selector), &selector)
}

/// No machine stands behind it.
fn node(scene: &Scene) -> Result<()> {
    let nodes = scene.global("v1", "Node");
    let ready = json!({"type": "Ready", "status": "True", "reason": "Said", "message": "so its maker says"});
    let made = nodes.create(
        json!({"metadata": {"name": scene.namespace}, "spec": {"unschedulable": true},
        "status": {"phase": "Running", "conditions": [ready]}}),
    )?;
    label_by_patch(&nodes, &made, STRATEGIC)?;
    label_by_update(&nodes, &made)?;
    nodes.delete(name(&made))?;
    nodes.loses(name(&made))
}

fn config_map(scene: &Scene) -> Result<()> {
    let maps = scene.core("ConfigMap");
    let map = |data: &Value| json!({"metadata": {"name": "settings", "namespace": scene.namespace}, "data": data});
    maps.create(map(&json!({"one": "1", "two": "2"})))?;
    // Without a revision: whatever is there is replaced.
    let data = json!({"three": "3"});
    maps.send("PUT", "settings", map(&data))?;
    let read = maps.get("settings")?;
    ensure!(read["data"] == data, "{read}");
    Ok(())
}
