//! The stable identity of a StatefulSet pod: its ordinal, name, hostname, labels and volumes.

use k8s_openapi::api::apps::v1::StatefulSetSpec;
use k8s_openapi::api::core::v1::{PersistentVolumeClaimVolumeSource, Volume};

use super::super::history::{HASH_LABEL, Revision};
use super::super::pod_control::Parent;
use super::storage::{claim_name, templates};
use crate::pod::Pod;

const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
const INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

/// Returns the ordinal in a pod's name, or `None` if the name does not belong to this StatefulSet.
pub(super) fn ordinal_of(set: &str, pod: &Pod) -> Option<i32> {
    let name = pod.metadata.name.as_deref()?;
    let index = name.strip_prefix(set)?.strip_prefix('-')?;
    let number: i32 = index.parse().ok()?;
    // Accept only the canonical form of the ordinal, so that pod names ending in `-+1` or `-01` do not count as
    // ordinal 1.
    (number.to_string() == index).then_some(number)
}

pub(super) fn new_pod(
    parent: &Parent<'_>,
    spec: &StatefulSetSpec,
    revision: &Revision,
    index: i32,
) -> Pod {
    let mut pod = parent.pod(Some(&revision.template));
    let name = format!("{}-{index}", parent.name());
    let labels = pod.labels_mut();
    labels.insert(POD_NAME_LABEL.to_owned(), name.clone());
    labels.insert(INDEX_LABEL.to_owned(), index.to_string());
    labels.insert(HASH_LABEL.to_owned(), revision.name.clone());
    if let Some(pod_spec) = pod.spec_mut() {
        pod_spec.hostname = Some(name.clone());
        pod_spec.subdomain = spec.service_name.clone().filter(|name| !name.is_empty());
        let volumes = pod_spec.volumes.get_or_insert_default();
        for template in templates(spec) {
            volumes.retain(|volume| volume.name != template);
            volumes.push(Volume {
                name: template.to_owned(),
                persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                    claim_name: claim_name(template, parent.name(), index),
                    read_only: None,
                }),
                ..Volume::default()
            });
        }
        if volumes.is_empty() {
            pod_spec.volumes = None;
        }
    }
    pod.metadata.name = Some(name);
    pod
}
