//! Pod template comparison, and the `pod-template-hash` that names a template's ReplicaSet.

use k8s_openapi::api::core::v1::PodTemplateSpec;

use crate::digest::{encode_safe, fnv1a};
use trireme_model::typed::Written;

/// Label that distinguishes the pods of a Deployment's ReplicaSets.
pub(crate) const HASH_LABEL: &str = "pod-template-hash";

fn normalized(template: &PodTemplateSpec) -> PodTemplateSpec {
    let mut template = template.clone();
    let mut metadata = template.metadata.take().unwrap_or_default();
    if let Some(labels) = metadata.labels.as_mut() {
        labels.remove(HASH_LABEL);
    }
    metadata.labels = metadata.labels.filter(|labels| !labels.is_empty());
    metadata.annotations = metadata
        .annotations
        .filter(|annotations| !annotations.is_empty());
    template.metadata = Some(metadata);
    template
}

/// Returns true if two pod templates are equal apart from the `pod-template-hash` label. A ReplicaSet's template has
/// that label, but its Deployment's template does not.
pub(super) fn equal_ignore_hash(one: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    normalized(one) == normalized(other)
}

/// Returns the hash of a template, salted with the collision count. The hash is part of stored object names, so its
/// definition must not change: FNV-1a over the template as JSON with sorted keys.
pub(super) fn hash(template: &PodTemplateSpec, collision_count: i32) -> String {
    let canonical = normalized(template).write().unwrap_or_default().to_string();
    let salted = format!("{canonical}{collision_count}");
    encode_safe(fnv1a(salted.as_bytes()))
}
