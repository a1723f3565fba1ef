//! Granular authorization of a ResourceClaim's status (feature gate DRAResourceClaimGranularStatusAuthorization).
//!
//! Schedulers and DRA drivers both write the `status` subresource. The subresources `binding` and `driver`, which exist
//! only for authorization, limit each of them to its own fields.

use std::collections::{BTreeMap, BTreeSet};

use trireme_model::Value;
use trireme_model::json::items;
use trireme_model::kinds::RESOURCE_CLAIM;
use trireme_model::status::{FieldError, Status};

use crate::admission::BuiltinPlugin;
use crate::admission::review::Review;
use crate::auth::authorize::forbidden;
use crate::request::attributes::Attributes;

pub(super) struct ClaimStatusAuthorization;

impl BuiltinPlugin for ClaimStatusAuthorization {
    fn name(&self) -> &'static str {
        "ResourceClaimStatusAuthorization"
    }

    fn handles(&self, review: &Review<'_>) -> bool {
        review.kind() == RESOURCE_CLAIM && review.subresource() == "status"
    }

    fn admit(&self, review: &mut Review<'_>) -> Result<(), Status> {
        let old = &review.old().unwrap_or(&Value::Null)["status"];
        let new = &review.object()["status"];
        let mut errors = Vec::new();
        if changes_binding(new, old) {
            errors.extend(binding_error(review));
        }
        // Deallocation removes the status of all devices, without any driver's permission.
        if !new["allocation"].is_null() {
            for driver in changed_drivers(new, old) {
                errors.extend(driver_error(review, driver));
            }
        }

        if errors.is_empty() {
            return Ok(());
        }
        Err(Status::invalid(review.kind(), review.name(), errors))
    }
}

/// Returns the entries of a list without their empty fields, which clients serialize in different ways.
fn entries(list: &Value) -> Vec<BTreeMap<&str, &Value>> {
    items(list).iter().map(non_empty_fields).collect()
}

fn non_empty_fields(entry: &Value) -> BTreeMap<&str, &Value> {
    let is_empty = |value: &Value| match value {
        Value::Null => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        _ => false,
    };
    let fields = entry.as_object().into_iter().flatten();
    fields
        .filter(|(_, value)| !is_empty(value))
        .map(|(name, value)| (name.as_str(), value))
        .collect()
}

/// Returns true if the claim is allocated, deallocated, or reserved for other consumers.
fn changes_binding(new: &Value, old: &Value) -> bool {
    new["allocation"] != old["allocation"]
        || entries(&new["reservedFor"]) != entries(&old["reservedFor"])
}

/// Returns the drivers whose entries in `status.devices` are added, modified or removed.
fn changed_drivers<'a>(new: &'a Value, old: &'a Value) -> BTreeSet<&'a str> {
    let new = entries(&new["devices"]);
    let old = entries(&old["devices"]);
    let added = new.iter().filter(|device| !old.contains(device));
    let removed = old.iter().filter(|device| !new.contains(device));
    added
        .chain(removed)
        .filter_map(|device| device.get("driver").copied())
        .filter_map(Value::as_str)
        .collect()
}

fn request_verb(review: &Review<'_>) -> &'static str {
    match review.write.is_patch {
        true => "patch",
        false => "update",
    }
}

fn claim_attributes<'a>(verb: &'a str, subresource: &'a str) -> Attributes<'a> {
    Attributes {
        verb,
        group: "resource.k8s.io",
        version: "v1",
        resource: "resourceclaims",
        subresource,
        ..Attributes::default()
    }
}

/// Requires a cluster-wide permission, because all namespaces share the devices.
fn binding_error(review: &Review<'_>) -> Option<FieldError> {
    let verb = request_verb(review);
    let attributes = claim_attributes(verb, "binding");
    if review.is_authorized(&attributes) {
        return None;
    }
    let message = format!(
        "changing status.allocation or status.reservedFor requires resource=\"resourceclaims/binding\", \
         verb=\"{verb}\" permission: {}",
        forbidden(review.identity(), &attributes, "").message
    );
    Some(FieldError::forbidden("status.allocation", message))
}

fn driver_error(review: &Review<'_>, driver: &str) -> Option<FieldError> {
    let verb = request_verb(review);
    let node = allocated_node(&review.object()["status"]["allocation"]);
    let mut verbs = Vec::new();
    if node.is_some() && node == review.identity().associated_node() {
        verbs.push(format!("associated-node:{verb}"));
    }
    verbs.push(format!("arbitrary-node:{verb}"));

    let alternatives: Vec<Attributes<'_>> = verbs
        .iter()
        .map(|verb| Attributes {
            namespace: Some(review.namespace()),
            name: driver,
            ..claim_attributes(verb, "driver")
        })
        .collect();
    if alternatives
        .iter()
        .any(|attributes| review.is_authorized(attributes))
    {
        return None;
    }
    let message = format!(
        "changing status.devices requires resource=\"resourceclaims/driver\", verb=\"[{}]\" permission: {}",
        verbs.join(" "),
        forbidden(review.identity(), &alternatives[0], "").message
    );
    Some(FieldError::forbidden("status.devices", message))
}

/// Returns the name of the node if the allocation selects exactly one node by name.
fn allocated_node(allocation: &Value) -> Option<&str> {
    let [term] = items(&allocation["nodeSelector"]["nodeSelectorTerms"]) else {
        return None;
    };
    let [field] = items(&term["matchFields"]) else {
        return None;
    };
    let [node] = items(&field["values"]) else {
        return None;
    };
    let selects_by_name = items(&term["matchExpressions"]).is_empty()
        && field["key"] == "metadata.name"
        && field["operator"] == "In";
    node.as_str().filter(|_| selects_by_name)
}
