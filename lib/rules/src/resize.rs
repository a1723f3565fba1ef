//! In-place pod resize (`pods/resize`): the fields that the subresource may change.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use trireme_model::json::{items, text};
use trireme_model::meta::{self, map_mut, metadata_mut};
use trireme_model::quantity::Quantity;
use trireme_model::status::FieldError;
use trireme_model::{kinds, mirror_pod};

use crate::defaults;
use crate::qos::quality_of_service;
use crate::validate::metadata;

const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];

/// The resources that an in-place pod resize can change.
const RESOURCES: [&str; 2] = ["cpu", "memory"];

/// Prepares an update through the `resize` subresource: takes resources and resize policies from the request and
/// everything else from the stored pod. If the request adds, removes or renames containers, those changes are kept so
/// that validation rejects them.
pub fn prepare(new: &mut Value, old: &Value) {
    let desired = std::mem::replace(new, old.clone());
    let fields = desired.pointer("/metadata/managedFields").cloned();
    set_or_remove(metadata_mut(new), "managedFields", fields.as_ref());
    let version = meta::resource_version(&desired);
    if !version.is_empty() {
        meta::set_resource_version(new, version);
    }

    let names = |pod: &Value, list: &str| -> Vec<String> {
        let names = items(&pod["spec"][list]).iter();
        names
            .map(|container| text(container, "name").to_owned())
            .collect()
    };
    if CONTAINER_LISTS
        .iter()
        .any(|list| names(&desired, list) != names(old, list))
    {
        new["spec"] = desired["spec"].clone();
        return;
    }

    for list in CONTAINER_LISTS {
        for (index, container) in items(&desired["spec"][list]).iter().enumerate() {
            let target = map_mut(&mut new["spec"][list][index]);
            set_or_remove(target, "resources", container.get("resources"));
            set_or_remove(target, "resizePolicy", container.get("resizePolicy"));
        }
    }

    let pod_level = desired["spec"].get("resources");
    set_or_remove(map_mut(&mut new["spec"]), "resources", pod_level);
    defaults::apply(kinds::POD, new);
    if new["spec"] != old["spec"] {
        meta::set_generation(new, meta::generation(old) + 1);
    }
}

fn set_or_remove(map: &mut Map<String, Value>, field: &str, value: Option<&Value>) {
    match value {
        Some(value) => drop(map.insert(field.to_owned(), value.clone())),
        None => drop(map.remove(field)),
    }
}

/// Validates an update through the `resize` subresource, with the same messages as Kubernetes.
pub fn validate_resize(new: &Value, old: &Value) -> Vec<FieldError> {
    if mirror_pod::is_mirror(old) {
        return vec![FieldError::forbidden("", "static pods cannot be resized")];
    }
    if old["spec"]["os"]["name"] == "windows" {
        return vec![FieldError::forbidden("", "windows pods cannot be resized")];
    }

    let mut errors = Vec::new();
    metadata::update(kinds::POD, new, old, &mut errors);
    crate::validate::ratcheted_errors(kinds::POD, new, old, &mut errors);
    let after = &new["spec"];
    let before = &old["spec"];
    let mismatches = container_mismatches(after, before);
    if !mismatches.is_empty() {
        errors.extend(mismatches);
        return errors;
    }

    let class = quality_of_service(new);
    // The stored class can differ from the computed one: release 0.2.0 and earlier treat a request of zero as absent.
    if class != quality_of_service(old) && old["status"]["qosClass"] != class {
        let detail = "Pod QOS Class may not change as a result of resizing";
        errors.push(FieldError::invalid("spec", class, detail));
    }

    if !node_supports_resize(old) {
        let detail = "Pod running on node without support for resize";
        errors.push(FieldError::forbidden("spec", detail));
    }
    forbid_removal(
        &after["resources"],
        &before["resources"],
        "spec.resources",
        &mut errors,
    );

    let mut other_fields_changed =
        non_resizable(&after["resources"]) != non_resizable(&before["resources"]);
    for list in CONTAINER_LISTS {
        for (index, old) in items(&before[list]).iter().enumerate() {
            let new = &after[list][index];
            let is_non_sidecar_init = list == "initContainers" && old["restartPolicy"] != "Always";
            let mut policies = items(&old["resizePolicy"]).iter();
            if is_non_sidecar_init
                && new != old
                && policies.any(|policy| policy["restartPolicy"] == "RestartContainer")
            {
                let detail = "non-sidecar init containers with a resize policy of RestartContainer cannot be resized";
                errors.push(FieldError::forbidden("spec", detail));
            }
            let path = format!("spec.{list}[{index}].resources");
            forbid_removal(&new["resources"], &old["resources"], &path, &mut errors);
            other_fields_changed |= new["resizePolicy"] != old["resizePolicy"]
                || non_resizable(&new["resources"]) != non_resizable(&old["resources"]);
        }
    }

    if other_fields_changed {
        let detail = "only cpu and memory resources are mutable";
        errors.push(FieldError::forbidden("spec", detail));
    }
    errors
}

/// Returns an error for each list of containers whose length differs, and for each container whose name differs.
fn container_mismatches(new_spec: &Value, old_spec: &Value) -> Vec<FieldError> {
    let mut errors = Vec::new();
    for list in CONTAINER_LISTS {
        let after = items(&new_spec[list]);
        let before = items(&old_spec[list]);
        if after.len() != before.len() {
            let detail = format!("{list} may not be added or removed on resize");
            errors.push(FieldError::forbidden(format!("spec.{list}"), detail));
            continue;
        }
        for (index, (new, old)) in after.iter().zip(before).enumerate() {
            if new["name"] != old["name"] {
                let detail = format!("{list} may not be renamed or reordered on resize");
                errors.push(FieldError::forbidden(
                    format!("spec.{list}[{index}].name"),
                    detail,
                ));
            }
        }
    }
    errors
}

/// Returns false if the pod's node runs an older release that does not support resizing and would ignore a resize. Such
/// a node can be recognized because it reports no container resources in the pod status.
fn node_supports_resize(pod: &Value) -> bool {
    let running = items(&pod["status"]["containerStatuses"])
        .iter()
        .find(|status| !status["state"]["running"].is_null());
    running.is_none_or(|status| !status["resources"].is_null())
}

fn forbid_removal(new: &Value, old: &Value, path: &str, errors: &mut Vec<FieldError>) {
    for side in ["requests", "limits"] {
        let mut names = old[side].as_object().into_iter().flatten();
        let is_removed = |(name, old_amount): (&String, &Value)| {
            let new_amount = &new[side][name];
            // A limit of 0 means no limit.
            new_amount.is_null() || side == "limits" && is_zero(new_amount) && !is_zero(old_amount)
        };
        if names.any(is_removed) {
            let detail = format!("resource {side} cannot be removed");
            errors.push(FieldError::forbidden(format!("{path}.{side}"), detail));
        }
    }
}

fn is_zero(amount: &Value) -> bool {
    Quantity::parse(amount.as_str().unwrap_or_default()).is_ok_and(|quantity| quantity.is_zero())
}

/// Returns the requests and limits that are not resizable.
fn non_resizable(resources: &Value) -> BTreeMap<(&str, &str), &Value> {
    let sides = resources.as_object().into_iter().flatten();
    let amounts = sides.flat_map(|(side, list)| {
        let list = list.as_object().into_iter().flatten();
        list.map(move |(name, amount)| ((side.as_str(), name.as_str()), amount))
    });
    amounts
        .filter(|((_, name), _)| !RESOURCES.contains(name))
        .collect()
}
