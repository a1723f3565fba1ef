//! Pod template comparison, and the `pod-template-hash` that names a template's ReplicaSet.

use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trireme_model::typed::Written;

use crate::digest::{encode_safe, fnv1a};
use crate::view::CompactTemplate;

/// Label that distinguishes the pods of a Deployment's ReplicaSets.
pub(crate) const HASH_LABEL: &str = "pod-template-hash";

fn normalized(metadata: Option<ObjectMeta>) -> ObjectMeta {
    let mut metadata = metadata.unwrap_or_default();
    if let Some(labels) = metadata.labels.as_mut() {
        labels.remove(HASH_LABEL);
    }
    metadata.labels = metadata.labels.filter(|labels| !labels.is_empty());
    metadata.annotations = metadata
        .annotations
        .filter(|annotations| !annotations.is_empty());
    metadata
}

/// Returns true if two pod templates are equal apart from the `pod-template-hash` label. A ReplicaSet's template has
/// that label, but its Deployment's template does not.
pub(super) fn equal_ignore_hash(one: &CompactTemplate, other: &CompactTemplate) -> bool {
    one.has_spec_of(other)
        && normalized(one.decode_metadata()) == normalized(other.decode_metadata())
}

/// Returns the hash of a template, salted with the collision count. The hash is part of stored object names, so its
/// definition must not change: FNV-1a over the template as JSON with sorted keys.
pub(super) fn hash(template: &PodTemplateSpec, collision_count: i32) -> String {
    let mut template = template.clone();
    template.metadata = Some(normalized(template.metadata));
    let canonical = template.write().unwrap_or_default().to_string();
    let salted = format!("{canonical}{collision_count}");
    encode_safe(fnv1a(salted.as_bytes()))
}
