//! Migration between client-side `kubectl apply` and `kubectl apply --server-side`, in both directions.
//!
//! Client-side apply stores its configuration in the `last-applied-configuration` annotation. A server-side apply by
//! kubectl takes ownership of the fields in that annotation without reporting conflicts, provided that their values
//! have not changed since the client-side apply. The server-side apply also updates the annotation, so that a later
//! client-side apply knows which fields to remove. As in Kubernetes, both behaviors are limited to the field manager
//! `kubectl`.

use serde_json::Value;
use trireme_model::kinds::Kind;
use trireme_model::meta;
use trireme_model::schema::FieldValidation;
use trireme_model::validate::ANNOTATIONS_MAX_BYTES;

use super::set::FieldSet;
use super::walk::{compare, field_set};
use super::{Shape, ignore_server_fields, shape, writable_fields};
use crate::schema;

/// The default field manager of `kubectl apply --server-side`.
pub(super) const KUBECTL: &str = "kubectl";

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
