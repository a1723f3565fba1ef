//! Compares an object of the source with the target's object of the same name.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use trireme_model::istio::host_ownership::CLAIMS_ANNOTATION;
use trireme_model::{import_hold, meta};

use crate::object::{
    built_in_kind, has_finished, is_custom_resource, is_held, is_managed_only_by, items,
    remove_fields,
};

/// The prefixes of the annotations that the target's control plane maintains.
const TARGET_ANNOTATIONS: [&str; 7] = [
    import_hold::ANNOTATION,
    CLAIMS_ANNOTATION,
    "deployment.kubernetes.io/",
    "deprecated.daemonset.template.generation",
    "kubernetes.io/service-account.uid",
    "pv.kubernetes.io/",
    "volume.kubernetes.io/",
];
/// The field managers of the objects that a Trireme cluster starts with.
const DEFAULT_MANAGERS: [&str; 2] = ["trireme", "clusterrole-aggregation-controller"];

/// The result of [`compare`].
pub struct Comparison {
    /// The source's object, with the identity of the target's object and the fields that the target maintains.
    pub replacement: Value,
    /// The paths of the fields in which the replacement differs from the target's object. They contain no values.
    pub differences: Vec<String>,
    /// True if the replacement overwrites nothing that a user has set in the target.
    pub is_safe: bool,
}

/// Compares the [prepared](crate::prepare) object `source` with `existing`. Both must have the target's defaults.
pub fn compare(source: &Value, existing: &Value) -> Comparison {
    let is_same_object = meta::uid(source) == meta::uid(existing);
    let mut replacement = source.clone();
    keep_target_metadata(&mut replacement, existing);
    for pointer in target_fields(source, existing) {
        copy_field(&mut replacement, existing, &pointer);
    }

    // Every cluster creates some Namespaces and ServiceAccounts itself, so their settings are merged.
    let is_merged =
        !is_same_object && matches!(built_in_kind(source), "Namespace" | "ServiceAccount");
    let mut only_adds = false;
    if is_merged {
        add_missing(&mut replacement, &content(existing));
        let mut extended = content(existing);
        add_missing(&mut extended, &content(source));
        only_adds = differences(&extended, &content(&replacement)).is_empty();
    }

    let mut differences = differences(&content(&replacement), &content(existing));
    if is_held(existing) && has_progressed(source, existing)
        || has_other_custom_status(source, existing)
    {
        differences.push("status".to_owned());
    }
    Comparison {
        replacement,
        differences,
        is_safe: only_adds || !is_same_object && is_target_default(existing),
    }
}

/// Returns true for an unedited object that the target has created itself.
pub fn is_target_default(existing: &Value) -> bool {
    // The Secrets that a cluster creates are its credentials.
    built_in_kind(existing) != "Secret" && is_managed_only_by(existing, &DEFAULT_MANAGERS)
}

/// Returns true if a workload has made progress in the source that its copy in the target would repeat.
fn has_progressed(source: &Value, existing: &Value) -> bool {
    let differs = |field: &str| {
        let value = &source["status"][field];
        !value.is_null() && *value != existing["status"][field]
    };
    has_finished(source) != has_finished(existing)
        || differs("succeeded")
        || differs("currentRevision")
}

/// Returns true if the status of an imported custom resource, which may name a database's primary, has diverged.
fn has_other_custom_status(source: &Value, existing: &Value) -> bool {
    is_custom_resource(source)
        && meta::uid(source) == meta::uid(existing)
        && !source["status"].is_null()
        && source["status"] != existing["status"]
}

fn keep_target_metadata(replacement: &mut Value, existing: &Value) {
    for field in ["uid", "resourceVersion", "ownerReferences", "finalizers"] {
        copy_field(replacement, existing, &format!("/metadata/{field}"));
    }

    let is_maintained = |key: &str| {
        TARGET_ANNOTATIONS
            .iter()
            .any(|prefix| key.starts_with(prefix))
    };
    let mut annotations = meta::annotations(replacement);
    annotations.retain(|key, _| !is_maintained(key));
    annotations.extend(
        meta::annotations(existing)
            .into_iter()
            .filter(|(key, _)| is_maintained(key)),
    );
    meta::set_annotations(replacement, &annotations);
}

/// Returns the JSON pointers of the fields that the target fills in.
fn target_fields(source: &Value, existing: &Value) -> Vec<String> {
    let spec = &source["spec"];
    let kind = built_in_kind(source);
    // The run that imported a Service has reported its new addresses.
    let is_imported_service = kind == "Service" && meta::uid(source) == meta::uid(existing);
    let fixed: &[&str] = match kind {
        "ClusterRole" if source["aggregationRule"].is_object() => &["/rules"],
        "PersistentVolume" if spec["claimRef"].is_null() => &["/spec/claimRef"],
        "PersistentVolume" => &["/spec/claimRef/uid", "/spec/claimRef/resourceVersion"],
        "PersistentVolumeClaim" if spec["volumeName"].is_null() => {
            &["/spec/volumeName", "/spec/storageClassName"]
        }
        "Pod" if spec["nodeName"].is_null() => &["/spec/nodeName"],
        "ReplicaSet" if meta::controller_of(existing).is_some() => &["/spec/replicas"],
        "Secret" if source["type"] == "kubernetes.io/service-account-token" => &["/data"],
        _ if is_imported_service => &[
            "/spec/clusterIP",
            "/spec/clusterIPs",
            "/spec/ipFamilies",
            "/spec/healthCheckNodePort",
        ],
        _ => &[],
    };

    let mut pointers: Vec<String> = fixed.iter().map(ToString::to_string).collect();
    if is_imported_service {
        let indexes = 0..items(&spec["ports"]).len();
        pointers.extend(indexes.map(|index| format!("/spec/ports/{index}/nodePort")));
    }
    if !is_held(existing) && !has_other_custom_status(source, existing) {
        pointers.push("/status".to_owned());
    }
    pointers
}

/// Makes the field at `pointer` the same in `to` as in `from`, if `to` has the field's parent.
fn copy_field(to: &mut Value, from: &Value, pointer: &str) {
    if let Some((parent, field)) = pointer.rsplit_once('/')
        && let Some(Value::Object(map)) = to.pointer_mut(parent)
    {
        match from.pointer(pointer) {
            Some(value) => map.insert(field.to_owned(), value.clone()),
            None => map.remove(field),
        };
    }
}

/// Adds the fields of `from` that `to` does not have, at any depth.
fn add_missing(to: &mut Value, from: &Value) {
    match (to, from) {
        (Value::Object(to), Value::Object(from)) => {
            for (field, value) in from.iter().filter(|(_, value)| !value.is_null()) {
                add_missing(to.entry(field).or_insert(Value::Null), value);
            }
        }
        (to @ Value::Null, from) => *to = from.clone(),
        _ => {}
    }
}

/// Returns the fields of an object that users set.
fn content(object: &Value) -> Value {
    let metadata = &object["metadata"];
    let mut content = object.clone();
    remove_fields(&mut content, "", &["apiVersion", "status"]);
    content["metadata"] =
        json!({"labels": metadata["labels"], "annotations": metadata["annotations"]});
    content
}

/// Returns the paths at which two values differ. A list counts as one field.
fn differences(one: &Value, other: &Value) -> Vec<String> {
    let fields: BTreeSet<&String> = [one, other]
        .into_iter()
        .filter_map(Value::as_object)
        .flat_map(|map| map.keys())
        .collect();

    let mut paths = Vec::new();
    for field in fields {
        match (&one[field], &other[field]) {
            (one, other) if one == other => {}
            (one, other) if one.is_object() && other.is_object() => {
                paths.extend(
                    differences(one, other)
                        .iter()
                        .map(|path| format!("{field}.{path}")),
                );
            }
            _ => paths.push(field.clone()),
        }
    }
    paths
}
