//! Migration between client-side `kubectl apply` and `kubectl apply --server-side`, in both directions.
//!
//! Client-side apply stores its configuration in the `last-applied-configuration` annotation. A server-side apply by
//! kubectl takes ownership of the fields in that annotation without reporting conflicts, provided that their values
//! have not changed since the client-side apply. The server-side apply also updates the annotation, so that a later
//! client-side apply knows which fields to remove. As in Kubernetes, both behaviors are limited to the field manager
//! `kubectl`.
//!
//! Fields that the server-side apply omits still belong to the client-side manager afterwards. kubectl transfers them
//! with further requests (client-go's `csaupgrade`). [`migrate_client_side`] gives the same result in one write.

use std::collections::BTreeSet;

use serde_json::Value;
use trireme_model::kinds::Kind;
use trireme_model::meta;
use trireme_model::schema::FieldValidation;
use trireme_model::validate::ANNOTATIONS_MAX_BYTES;

use super::managers::{Manager, Managers, Operation, Ownership};
use super::set::{FieldSet, field_element};
use super::walk::{compare, field_set};
use super::{Shape, ignore_server_fields, shape, writable_fields};
use crate::schema;

/// The default field manager of `kubectl apply --server-side`.
pub(super) const KUBECTL: &str = "kubectl";

/// The manager that keeps the annotation after a migration, so that a client-side apply remains possible.
const ANNOTATION_MANAGER: &str = "kubectl-last-applied";

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Returns the paths of the fields that the last client-side `kubectl apply` set and that still have the applied value.
/// The applied values come from the `last-applied-configuration` annotation.
pub(super) fn last_applied(kind: &Kind, live: &Value) -> FieldSet {
    let text = meta::annotation(live, LAST_APPLIED).unwrap_or_default();
    let Ok(mut last) = serde_json::from_str::<Value>(text) else {
        return FieldSet::default();
    };
    if meta::api_version(&last) != kind.api_version()
        || schema::check(kind, &mut last, FieldValidation::Ignore).is_err()
    {
        return FieldSet::default();
    }
    let last = writable_fields(kind, "", &last);
    let root = Some(Shape::Map(shape::root(kind)));
    let Ok(mut set) = field_set(&last, root) else {
        return FieldSet::default();
    };
    let changed = compare(&last, &writable_fields(kind, "", live), root);
    set.difference(&changed.modified);
    set.difference(&changed.removed);
    ignore_server_fields(&mut set);
    set
}

/// Writes the applied configuration to the `last-applied-configuration` annotation, if the object has that annotation.
pub(super) fn update_last_applied(object: &mut Value, applied: &Value) {
    if meta::annotation(object, LAST_APPLIED).is_none_or(str::is_empty) {
        return;
    }
    let mut applied = applied.clone();
    let mut applied_annotations = meta::annotations(&applied);
    if applied_annotations.remove(LAST_APPLIED).is_some() {
        meta::set_annotations(&mut applied, &applied_annotations);
    }
    let mut annotations = meta::annotations(object);
    annotations.insert(LAST_APPLIED.to_owned(), format!("{applied}\n"));
    let bytes: usize = annotations
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    if bytes > ANNOTATIONS_MAX_BYTES {
        annotations.remove(LAST_APPLIED);
    }
    meta::set_annotations(object, &annotations);
}

/// Returns true if a client-side apply owns fields of the object.
pub fn has_client_side_manager(object: &Value) -> bool {
    !annotation_owners(&Managers::read(object), Operation::Update).is_empty()
}

/// Transfers the fields of client-side applies to `manager`, which has just applied `object`. Returns true if there were
/// any. The caller then applies its configuration again, which removes the fields that the configuration omits.
pub fn migrate_client_side(
    kind: &Kind,
    object: &mut Value,
    manager: &str,
    now: jiff::Timestamp,
) -> bool {
    let mut managers = Managers::read(object);
    let client_side_names = annotation_owners(&managers, Operation::Update);
    if client_side_names.is_empty() {
        return false;
    }

    let ownership_of = |set| Ownership {
        set,
        api_version: kind.api_version(),
        time: meta::timestamp(now),
    };
    let keeps_annotation = manager == KUBECTL && meta::annotation(object, LAST_APPLIED).is_some();
    if keeps_annotation && annotation_owners(&managers, Operation::Apply).is_empty() {
        let keeper = Manager::applier(ANNOTATION_MANAGER, "");
        managers.0.insert(keeper, ownership_of(annotation_path()));
    }

    let applier = Manager::applier(manager, "");
    let mut fields = managers
        .0
        .remove(&applier)
        .map(|ownership| ownership.set)
        .unwrap_or_default();
    managers.0.retain(|owner, ownership| {
        let is_client_side = owner.operation == Operation::Update
            && owner.subresource.is_empty()
            && client_side_names.contains(&owner.name);
        // A path can name a different field in another API version, so such fields are left without an owner.
        if is_client_side && ownership.api_version == kind.api_version() {
            fields.union(&ownership.set);
        }
        !is_client_side
    });
    managers.0.insert(applier, ownership_of(fields));
    managers.write(object);
    true
}

/// Returns the names of the managers that own the annotation through `operation` on the main resource. An owner through
/// an update is a client-side manager, whatever its name.
fn annotation_owners(managers: &Managers, operation: Operation) -> BTreeSet<String> {
    let annotation = annotation_path();
    managers
        .0
        .iter()
        .filter(|(manager, _)| manager.operation == operation && manager.subresource.is_empty())
        .filter(|(_, ownership)| !ownership.set.intersection(&annotation).is_empty())
        .map(|(manager, _)| manager.name.clone())
        .collect()
}

/// Returns the set that contains only the `last-applied-configuration` annotation.
fn annotation_path() -> FieldSet {
    let mut path = FieldSet::leaf();
    for name in [LAST_APPLIED, "annotations", "metadata"] {
        let mut parent = FieldSet::default();
        parent.insert(field_element(name), path);
        path = parent;
    }
    path
}
