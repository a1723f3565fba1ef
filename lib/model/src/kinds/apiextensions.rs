//! The kinds of the API group `apiextensions.k8s.io`.

use serde_json::{Value, json};

use super::RuleSet;
use super::row::{Row, STATUS, grouped};
use crate::meta::{self, map_mut};

pub static CUSTOM_RESOURCE_DEFINITION: Row = Row {
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[STATUS],
    ..grouped(
        "apiextensions.k8s.io",
        "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1",
        "CustomResourceDefinition",
        "customresourcedefinitions",
        "customresourcedefinition",
        "/registry/apiextensions.k8s.io/customresourcedefinitions",
        RuleSet::CustomResourceDefinition,
    )
};

/// Finalizer that keeps a CRD until all of its custom resources are deleted.
pub const DEFINITION_FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Sets a status condition of the CRD. `lastTransitionTime` is updated only if the condition's `status` changes.
pub fn set_definition_condition(
    object: &mut Value,
    kind: &str,
    status: &str,
    reason: &str,
    message: &str,
    now: jiff::Timestamp,
) {
    let crd_status = map_mut(object).entry("status").or_insert_with(|| json!({}));
    let conditions = map_mut(crd_status)
        .entry("conditions")
        .or_insert_with(|| json!([]));
    if !conditions.is_array() {
        *conditions = json!([]);
    }

    let Some(conditions) = conditions.as_array_mut() else {
        return;
    };
    let mut condition = json!({"type": kind, "status": status, "lastTransitionTime": meta::timestamp(now),
        "reason": reason, "message": message});
    match conditions
        .iter_mut()
        .find(|existing| existing["type"] == kind)
    {
        Some(existing) => {
            if existing["status"] == status {
                condition["lastTransitionTime"] = existing["lastTransitionTime"].clone();
            }
            *existing = condition;
        }
        None => conditions.push(condition),
    }
}
