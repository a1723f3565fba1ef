//! Conformance cases and helpers for basic object lifecycles: create, label and delete.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use crate::objects::{Objects, STRATEGIC, expect_fields, label_query, name, wait_until};
use crate::{Case, CaseContext};

pub const CASES: &[Case] = &[
    (
        "Node Lifecycle should run through the lifecycle of a node",
        node,
    ),
    ("ConfigMap should update ConfigMap successfully", config_map),
];

/// Adds a label with a patch, and checks that a list request with the matching label selector finds the object. Returns
/// the selector.
pub fn label_by_patch(objects: &Objects, created: &Value, media_type: &str) -> Result<String> {
    let name = name(created);
    expect_fields(
        &objects.get(name)?["metadata"],
        &json!({"name": name, "uid": created["metadata"]["uid"]}),
    )?;
    objects.patch_and_verify(
        created,
        "",
        media_type,
        &json!({"metadata": {"labels": {name: "patched"}}}),
    )?;
    let selector = format!("{name}=patched");
    objects.expect_count(&selector, 1)?;
    Ok(selector)
}

/// Adds a label to the object `created` with an update (PUT) request. Checks that a list across all namespaces finds
/// the object by that label, and returns the label selector.
pub fn label_by_update(objects: &Objects, created: &Value) -> Result<String> {
    let name = name(created);
    objects.set(name, &json!({"metadata": {"labels": {name: "updated"}}}))?;
    let selector = format!("{name}=updated");
    objects.all_namespaces().expect_count(&selector, 1)?;
    Ok(selector)
}

/// Deletes one object by name, or several objects by a query string. Then waits until no object matches the label
/// selector `selector`.
pub fn remove(objects: &Objects, name_or_query: &str, selector: &str) -> Result<()> {
    objects.delete(name_or_query)?;
    wait_until(&format!("{name_or_query} is deleted"), &|| {
        objects.expect_count(selector, 0)
    })
}

/// Tests the basic lifecycle of a kind with two objects. The first is created, patched and deleted by name. The second
/// is created, updated and deleted with a DeleteCollection request.
pub fn run_lifecycle(
    objects: &Objects,
    object: &dyn Fn(&str) -> Value,
    media_type: &str,
) -> Result<()> {
    let first = objects.create(object("first"))?;
    remove(
        objects,
        name(&first),
        &label_by_patch(objects, &first, media_type)?,
    )?;
    let selector = label_by_update(objects, &objects.create(object("second"))?)?;
    remove(objects, &label_query(&selector), &selector)
}

/// Tests the lifecycle of a Node object that has no real machine.
fn node(context: &CaseContext) -> Result<()> {
    let nodes = context.cluster_scoped("v1", "Node");
    let ready =
        json!({"type": "Ready", "status": "True", "reason": "Test", "message": "set by a client"});
    let created = nodes.create(
        json!({"metadata": {"name": context.namespace}, "spec": {"unschedulable": true},
        "status": {"phase": "Running", "conditions": [ready]}}),
    )?;
    label_by_patch(&nodes, &created, STRATEGIC)?;
    label_by_update(&nodes, &created)?;
    nodes.delete(name(&created))?;
    nodes.wait_for_deletion(name(&created))
}

fn config_map(context: &CaseContext) -> Result<()> {
    let maps = context.core("ConfigMap");
    let map = |data: &Value| json!({"metadata": {"name": "settings", "namespace": context.namespace}, "data": data});
    maps.create(map(&json!({"one": "1", "two": "2"})))?;
    // An update without a `resourceVersion` is unconditional.
    let data = json!({"three": "3"});
    maps.send("PUT", "settings", map(&data))?;
    let read = maps.get("settings")?;
    ensure!(read["data"] == data, "{read}");
    Ok(())
}
