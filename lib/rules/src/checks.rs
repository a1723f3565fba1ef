//! Validation that several kinds share, such as that of a pod spec, and the validation of the larger kinds.

pub(crate) mod address;
pub(crate) mod admission;
pub(crate) mod claim;
mod container;
pub(crate) mod content;
pub(crate) mod crd;
mod device;
mod environment;
pub(crate) mod istio;
pub(crate) mod mesh_ca;
pub(crate) mod pod;
mod pod_exclusions;
pub(crate) mod pod_status;
pub(crate) mod pod_warnings;
mod probe;
pub(crate) mod resources;
pub(crate) mod service;
pub(crate) mod unsupported_volumes;
pub(crate) mod volume;
pub(crate) mod webhook;
pub(crate) mod workload;

use std::collections::BTreeMap;

use serde_json::Value;
use trireme_model::json::{items, text};
use trireme_model::status::{Errors, FieldError};

/// The items of a list, indexed by one of their string fields.
pub(crate) type Index<'a> = BTreeMap<&'a str, &'a Value>;

/// Builds a map from the string `field` of each list item to that item. The map avoids a quadratic search when two
/// lists are compared. If several items have the same key, the first one is kept.
pub(crate) fn index_by<'a>(list: &'a Value, field: &str) -> Index<'a> {
    let mut index = Index::new();
    for item in items(list) {
        index.entry(text(item, field)).or_insert(item);
    }
    index
}

/// Reports an error if the immutable field at `path` changed.
pub(crate) fn check_immutable(
    new: &Value,
    old: &Value,
    path: &[&str],
    detail: &str,
    errors: &mut Errors,
) {
    let value_at = |object: &Value| {
        path.iter()
            .fold(object.clone(), |value, field| value[*field].clone())
    };
    let after = value_at(new);
    let before = value_at(old);
    if after != before {
        errors.push(FieldError::invalid(path.join("."), after, detail));
    }
}
