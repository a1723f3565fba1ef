//! Create and update strategies, as in the Kubernetes registry. They set the server-managed fields (UID, timestamps,
//! generation). They also ensure that a request changes only the spec or only the status.

pub mod dual_stack;
mod label_keys;

use serde_json::{Map, Value, json};
use trireme_model::json::restore_field;
use trireme_model::kinds::{Kind, POD};
use trireme_model::meta::{self, map_mut, metadata_mut};

use crate::kinds::KindRules;

/// Server-managed metadata. An update keeps the stored values and ignores those in the request.
const SERVER_METADATA: [&str; 6] = [
    "uid",
    "creationTimestamp",
    "generation",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "selfLink",
];

/// Metadata fields that some kinds allow a status update to change.
pub(crate) const STATUS_WRITABLE_METADATA: [&str; 2] = ["labels", "annotations"];

/// Returns true if the kind has a status subresource, so that writes to the main resource ignore status.
fn has_status(kind: &Kind) -> bool {
    kind.subresource("status").is_some()
}

/// Returns true if a PUT request creates the object when it does not exist, like `AllowCreateOnUpdate` in Kubernetes.
pub fn creates_on_update(kind: &Kind) -> bool {
    kind.rules().allows_create_on_update()
}

/// Returns true if an update must specify a resource version. For example, Leases require a resource version, because
/// clients use Leases for mutual exclusion.
pub fn needs_version_on_update(kind: &Kind) -> bool {
    kind.rules().requires_resource_version()
}

/// Prepares a new object for storage. Sets the UID, creation timestamp, generation and initial status, overwriting any
/// values in the request.
pub fn prepare_create(kind: &Kind, object: &mut Value, uid: &str, now: jiff::Timestamp) {
    let map = map_mut(object);
    map.insert("apiVersion".to_owned(), kind.api_version().into());
    map.insert("kind".to_owned(), kind.kind().into());
    let metadata = metadata_mut(object);
    for field in SERVER_METADATA {
        metadata.remove(field);
    }

    metadata.remove("resourceVersion");
    dedup_owner_references(metadata);
    if !kind.is_namespaced() {
        metadata.remove("namespace");
    }
    if kind.is_virtual() {
        return;
    }

    meta::set_uid(object, uid);
    meta::set_creation_timestamp(object, now);
    let rules = kind.rules();
    if rules.tracks_generation() {
        meta::set_generation(object, 1);
    }

    if has_status(kind) {
        let first = rules.initial_status(object);
        let map = map_mut(object);
        match first {
            Some(status) => map.insert("status".to_owned(), status),
            None => map.remove("status"),
        };
    }
    rules.prepare_create(object);
}

/// Sets the fields of a new object that depend on the result of mutating admission.
pub fn finish_create(kind: &Kind, object: &mut Value) {
    if kind == POD {
        label_keys::merge(object);
    }
}

/// Prepares an update of the main resource. Keeps the stored status and server-managed metadata, and increments the
/// generation if the spec changed.
pub fn prepare_update(kind: &Kind, new: &mut Value, old: &Value) {
    prepare_metadata(kind, new, old);
    if has_status(kind) {
        restore_field(new, old, "status");
    }
    kind.rules().prepare_update(new, old);
    let rules = kind.rules();
    let has_changed = |field: &str| new["metadata"][field] != old["metadata"][field];
    let increments = rules.tracks_generation()
        && (!same_content(kind, new, old)
            || rules.annotations_bump_generation() && has_changed("annotations")
            || rules.labels_bump_generation() && has_changed("labels"));
    if increments {
        meta::set_generation(new, meta::generation(old) + 1);
    }
}

/// Prepares an update of the `status` subresource. Everything but the status keeps its stored value.
pub fn prepare_status_update(kind: &Kind, new: &mut Value, old: &Value) {
    let has_version = !meta::resource_version(new).is_empty();
    let allows_metadata = kind.rules().status_can_update_metadata();
    restore_all_but(map_mut(new), old, |field| {
        field == "status" || field == "metadata"
    });
    restore_all_but(metadata_mut(new), &old["metadata"], |field| match field {
        "managedFields" => true,
        "resourceVersion" => has_version,
        field => allows_metadata && STATUS_WRITABLE_METADATA.contains(&field),
    });
    kind.rules().prepare_status(new, old);
}

/// Makes the fields of `new` that are not writable equal to those of `old`. Copies only the fields that differ.
fn restore_all_but(
    new: &mut serde_json::Map<String, Value>,
    old: &Value,
    is_writable: impl Fn(&str) -> bool,
) {
    new.retain(|field, _| is_writable(field) || old.get(field).is_some());
    for (field, value) in old.as_object().into_iter().flatten() {
        if !is_writable(field) && new.get(field) != Some(value) {
            new.insert(field.clone(), value.clone());
        }
    }
}

/// Prepares an update of a CSR's `approval` subresource. Within the status, only the conditions change.
pub fn prepare_approval(kind: &Kind, new: &mut Value, old: &Value) {
    let conditions = new["status"]["conditions"].clone();
    prepare_status_update(kind, new, old);
    restore_field(new, old, "status");
    let status = map_mut(map_mut(new).entry("status").or_insert_with(|| json!({})));
    match conditions {
        Value::Null => status.remove("conditions"),
        conditions => status.insert("conditions".to_owned(), conditions),
    };
}

/// Prepares a `namespaces/finalize` update. Only `spec.finalizers` changes.
pub fn prepare_finalize(new: &mut Value, old: &Value) {
    let finalizers = new
        .get("spec")
        .and_then(|spec| spec.get("finalizers"))
        .cloned();
    let resource_version = meta::resource_version(new).to_owned();
    *new = old.clone();
    let spec = map_mut(map_mut(new).entry("spec").or_insert_with(|| json!({})));
    match finalizers {
        Some(finalizers) => spec.insert("finalizers".to_owned(), finalizers),
        None => spec.remove("finalizers"),
    };
    if !resource_version.is_empty() {
        meta::set_resource_version(new, &resource_version);
    }
}

fn prepare_metadata(kind: &Kind, new: &mut Value, old: &Value) {
    let map = map_mut(new);
    map.insert("apiVersion".to_owned(), kind.api_version().into());
    map.insert("kind".to_owned(), kind.kind().into());
    let stored = old.get("metadata");
    let metadata = metadata_mut(new);
    if !kind.is_namespaced() {
        metadata.remove("namespace");
    }
    for field in SERVER_METADATA {
        match stored.and_then(|stored| stored.get(field)) {
            Some(value) => metadata.insert(field.to_owned(), value.clone()),
            None => metadata.remove(field),
        };
    }
    dedup_owner_references(metadata);
    if let Some(generated) = stored.and_then(|stored| stored.get("generateName")) {
        metadata
            .entry("generateName")
            .or_insert_with(|| generated.clone());
    }
}

/// Removes identical duplicates from `ownerReferences`.
fn dedup_owner_references(metadata: &mut Map<String, Value>) {
    if let Some(Value::Array(owners)) = metadata.get_mut("ownerReferences")
        && owners.len() > 1
    {
        let mut seen = std::collections::BTreeSet::new();
        owners.retain(|owner| seen.insert(owner.to_string()));
    }
}

/// Returns true if two objects are equal in all the fields that affect `metadata.generation`. The comparison ignores
/// `apiVersion`, `kind`, `metadata` and `status`. As an exception, `status` is compared for a custom resource without a
/// status subresource.
fn same_content(kind: &Kind, one: &Value, other: &Value) -> bool {
    let ignores_status = has_status(kind) || !kind.is_from_crd();
    let affects_generation = |name: &str| match name {
        "metadata" | "apiVersion" | "kind" => false,
        "status" => !ignores_status,
        _ => true,
    };
    let fields = |object: &Value| {
        let fields = object.as_object().into_iter().flatten();
        fields.filter(|(name, _)| affects_generation(name)).count()
    };
    let is_equal = |(name, value): (&String, &Value)| {
        !affects_generation(name) || other.get(name) == Some(value)
    };
    fields(one) == fields(other) && one.as_object().into_iter().flatten().all(is_equal)
}

#[cfg(test)]
mod tests {
    use trireme_model::kinds;

    use super::*;

    fn now() -> jiff::Timestamp {
        "2026-01-02T03:04:05Z".parse().expect("a valid timestamp")
    }

    #[test]
    fn create_overwrites_server_managed_fields() {
        let mut pod = json!({"metadata": {"name": "a", "uid": "mine", "generation": 9, "resourceVersion": "5",
            "deletionTimestamp": "2026-01-01T00:00:00Z"}, "status": {"phase": "Running"}});
        prepare_create(kinds::POD, &mut pod, "theirs", now());
        assert_eq!(
            pod,
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "uid": "theirs", "generation": 1,
                "creationTimestamp": "2026-01-02T03:04:05Z"}, "status": {"phase": "Pending", "qosClass": "BestEffort"}})
        );
        let mut node = json!({"metadata": {"name": "n"}, "status": {"capacity": {"cpu": "2"}}});
        prepare_create(kinds::NODE, &mut node, "u", now());
        assert_eq!(
            node["status"]["capacity"]["cpu"], "2",
            "node agents register with their status"
        );
    }

    #[test]
    fn spec_and_status_updates_are_separate() {
        let old = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "a", "uid": "u", "generation": 3,
            "resourceVersion": "7"}, "spec": {"replicas": 1}, "status": {"replicas": 1}});
        let mut new = json!({"metadata": {"name": "a", "resourceVersion": "7", "generation": 1},
            "spec": {"replicas": 2}, "status": {"replicas": 9}});
        prepare_update(kinds::DEPLOYMENT, &mut new, &old);
        assert_eq!(new["metadata"]["generation"], 4);
        assert_eq!(
            (&new["spec"], &new["status"], &new["metadata"]["uid"]),
            (
                &json!({"replicas": 2}),
                &json!({"replicas": 1}),
                &json!("u")
            )
        );
        let mut noted = old.clone();
        noted["metadata"]["annotations"] = json!({"x": "y"});
        prepare_update(kinds::DEPLOYMENT, &mut noted, &old);
        assert_eq!(noted["metadata"]["generation"], 4);
        let mut new = json!({"metadata": {"name": "a", "resourceVersion": "7", "labels": {"x": "y"}},
            "spec": {"replicas": 2}, "status": {"replicas": 9}});
        prepare_status_update(kinds::DEPLOYMENT, &mut new, &old);
        let mut expected = old.clone();
        expected["status"] = json!({"replicas": 9});
        assert_eq!(new, expected);
    }

    #[test]
    fn approval_does_not_change_the_certificate() {
        let old = json!({"metadata": {"name": "a"}, "spec": {"usages": ["any"]}, "status": {"certificate": "YQ=="}});
        let mut new =
            json!({"metadata": {"name": "a"}, "status": {"conditions": [{"type": "Denied"}]}});
        prepare_approval(kinds::CERTIFICATE_SIGNING_REQUEST, &mut new, &old);
        let mut expected = old.clone();
        expected["status"]["conditions"] = json!([{"type": "Denied"}]);
        assert_eq!(new, expected);
    }
}
