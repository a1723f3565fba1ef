//! Access to the fields of an object of any kind.

use serde_json::Value;
use trireme_model::kinds::Kinds;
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

/// Returns the kind of an object in one of Kubernetes' own API groups. Returns an empty string for other groups, in
/// which a custom resource can have the same kind as a built-in one.
pub fn built_in_kind(object: &Value) -> &str {
    if is_kubernetes(object) {
        meta::kind(object)
    } else {
        ""
    }
}

/// Returns the UID of an object's controller.
pub fn controller_uid(object: &Value) -> Option<&str> {
    meta::controller_of(object)?["uid"].as_str()
}

/// Returns true if an object has the [import hold](trireme_model::import_hold).
pub fn is_held(object: &Value) -> bool {
    meta::annotation(object, trireme_model::import_hold::ANNOTATION).is_some()
}

/// Returns true for a Pod or a Job that has succeeded or failed.
pub fn has_finished(object: &Value) -> bool {
    let status = &object["status"];
    match built_in_kind(object) {
        "Pod" => status["phase"] == "Succeeded" || status["phase"] == "Failed",
        "Job" => items(&status["conditions"]).iter().any(|condition| {
            let is_terminal = condition["type"] == "Complete" || condition["type"] == "Failed";
            is_terminal && condition["status"] == "True"
        }),
        _ => false,
    }
}

/// Returns true if an object has field managers, and all of them are in `managers`. Its status is ignored.
pub(crate) fn is_managed_only_by(object: &Value, managers: &[&str]) -> bool {
    let entries = items(&object["metadata"]["managedFields"]);
    let is_allowed = |entry: &Value| {
        entry["subresource"] == "status"
            || managers.iter().any(|manager| entry["manager"] == *manager)
    };
    !entries.is_empty() && entries.iter().all(is_allowed)
}

/// Returns true if Trireme serves the object's kind only through a CRD.
pub(crate) fn is_custom_resource(object: &Value) -> bool {
    Kinds::built_in()
        .find_kind(meta::api_version(object), meta::kind(object))
        .is_none()
}
