//! Dynamic provisioning. This controller provisions local-path volumes, which are directories on a node, and delegates
//! all other volumes to external provisioners.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::json;
use trireme_model::kinds;
use trireme_model::volumes::{
    LOCAL_PATH, NODE_LABEL, PROVISIONED_BY, SELECTED_NODE, VOLUME_PROTECTION,
};
use trireme_reconcile::{Action, Intent, Plan, Subresource};

use super::NAME;
use super::claim::{normal, patch, record_event, warning};
use crate::local_path::{self, Provisioner};
use crate::storage::{annotation, local_path_error, requested, selected_node};
use crate::view::View;

/// Annotations that assign a PVC to an external provisioner. Some provisioners recognize only the beta name.
const PROVISIONER_ANNOTATIONS: [&str; 2] = [
    "volume.beta.kubernetes.io/storage-provisioner",
    "volume.kubernetes.io/storage-provisioner",
];
const HOSTNAME: &str = "kubernetes.io/hostname";

fn report_failure(claim: &PersistentVolumeClaim, class: &str, cause: &str, plan: &mut Plan) {
    let message = format!("failed to provision volume with StorageClass {class:?}: {cause}");
    record_event(warning(claim, "ProvisioningFailed", message), plan);
}

/// Emits a warning if local-path provisioning can never satisfy the PVC, so that the user learns of the problem before
/// a pod waits for the PVC.
pub(super) fn warn_if_unsupported(
    view: &View,
    claim: &PersistentVolumeClaim,
    class: Option<&Arc<StorageClass>>,
    plan: &mut Plan,
) {
    if let Some(class) = class.filter(|class| local_path::is_built_in(view, &class.provisioner))
        && let Some(cause) = local_path_error(class, claim)
    {
        let name = class.metadata.name.as_deref().unwrap_or_default();
        report_failure(claim, name, cause, plan);
    }
}

/// Provisions a PV for the PVC, or delegates that to the class's external provisioner.
pub(super) fn provision(
    view: &View,
    claim: &Arc<PersistentVolumeClaim>,
    name: &str,
    class: Option<&Arc<StorageClass>>,
    plan: &mut Plan,
) {
    let Some(class) = class else {
        let message = format!("storageclass.storage.k8s.io {name:?} not found");
        return record_event(warning(claim, "ProvisioningFailed", message), plan);
    };
    let Some(provisioner) = Provisioner::of(view, class) else {
        return delegate_to(&class.provisioner, claim, plan);
    };
    if let Some(cause) = local_path_error(class, claim) {
        return report_failure(claim, name, cause, plan);
    }

    let Some(selected) = selected_node(claim) else {
        let cause = "local-path volumes need a selected node: set volumeBindingMode to WaitForFirstConsumer in the StorageClass";
        return report_failure(claim, name, cause, plan);
    };
    let node = view.node(selected);
    let directory = node.and_then(|node| provisioner.directory(claim, node));
    let Some((node, directory)) = node.zip(directory) else {
        // The selected node cannot host a local-path volume. Remove the PVC's selected-node annotation, so that the
        // scheduler picks another node.
        let without = json!({"metadata": {"annotations": {SELECTED_NODE: null}}});
        let cause = format!("node {selected} does not exist or has no local-path directory");
        return plan.push(Intent::new(NAME, cause, patch(claim, without)));
    };

    let labels = node.metadata.labels.as_ref();
    let hostname = labels.and_then(|labels| labels.get(HOSTNAME));
    let hostname = hostname.map_or(selected, String::as_str);
    let volume = local_path_volume(claim, class, selected, hostname, directory);
    let volume_name = volume["metadata"]["name"].as_str().unwrap_or_default();
    let message = format!("Successfully provisioned volume {volume_name} using {LOCAL_PATH}");
    let failure = format!("failed to provision volume with StorageClass {name:?}");
    plan.push(
        Intent::new(
            NAME,
            format!(
                "PVC {} needs a volume",
                trireme_reconcile::ObjectKey::of(&claim.metadata)
            ),
            Action::Create {
                kind: kinds::PERSISTENT_VOLUME.clone(),
                namespace: String::new(),
                object: volume,
            },
        )
        .with_event(normal(claim, "ProvisioningSucceeded", message))
        .with_failure_event(warning(claim, "ProvisioningFailed", failure)),
    );
}

/// Builds the local-path PV for a PVC. The PV's name is derived from the PVC's UID, so the PV cannot be created twice.
fn local_path_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &str,
    hostname: &str,
    base: &str,
) -> serde_json::Value {
    let metadata = &claim.metadata;
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let name = format!("pvc-{}", text(&metadata.uid));
    // Include the PVC's namespace and name in the name of the volume's directory, so that administrators can identify
    // it on the node.
    let directory = format!(
        "{}/{name}_{}_{}",
        base.trim_end_matches('/'),
        text(&metadata.namespace),
        text(&metadata.name)
    );
    let spec = claim.spec.as_ref();
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {
            "name": name,
            "labels": {NODE_LABEL: node},
            "annotations": {PROVISIONED_BY: LOCAL_PATH},
            "finalizers": [VOLUME_PROTECTION, LOCAL_PATH],
        },
        "spec": {
            "accessModes": spec.and_then(|spec| spec.access_modes.clone()),
            "capacity": {"storage": requested(claim).and_then(|amounts| amounts.get("storage"))},
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": metadata.namespace,
                "name": metadata.name,
                "uid": metadata.uid,
            },
            "local": {"path": directory},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [
                {"key": HOSTNAME, "operator": "In", "values": [hostname]},
            ]}]}},
            "persistentVolumeReclaimPolicy": class.reclaim_policy,
            "storageClassName": class.metadata.name,
            "volumeMode": "Filesystem",
        },
    })
}

/// Delegates provisioning to an external provisioner or to an administrator.
fn delegate_to(provisioner: &str, claim: &PersistentVolumeClaim, plan: &mut Plan) {
    let is_annotated = PROVISIONER_ANNOTATIONS
        .iter()
        .all(|name| annotation(&claim.metadata, name) == Some(provisioner));
    if !is_annotated {
        let annotations: BTreeMap<&str, &str> = PROVISIONER_ANNOTATIONS
            .iter()
            .map(|name| (*name, provisioner))
            .collect();
        let cause = format!("the PVC's storage class uses provisioner {provisioner}");
        let marked = json!({"metadata": {"annotations": annotations}});
        plan.push(Intent::new(NAME, cause, patch(claim, marked)));
    }
    let message = format!(
        "Waiting for a volume to be created either by the external provisioner '{provisioner}' or manually by the \
         system administrator. If volume creation is delayed, please verify that the provisioner is running and \
         correctly registered."
    );
    record_event(normal(claim, "ExternalProvisioning", message), plan);
}

/// Expands a volume. The capacity of a local-path PV is raised immediately, and its node adjusts any quota. Other
/// volumes wait for an external resizer.
pub(super) fn expand(volume: &PersistentVolume, claim: &PersistentVolumeClaim, plan: &mut Plan) {
    if annotation(&volume.metadata, PROVISIONED_BY) != Some(LOCAL_PATH) {
        let message = "waiting for an external controller to expand this PVC";
        return record_event(normal(claim, "ExternalExpanding", message), plan);
    }
    let size = requested(claim).and_then(|amounts| amounts.get("storage"));
    let patch = json!({
        "metadata": {
            "uid": volume.metadata.uid,
            "resourceVersion": volume.metadata.resource_version,
        },
        "spec": {"capacity": {"storage": size}},
    });
    let event = normal(claim, "VolumeResizeSuccessful", "Resize volume succeeded");
    plan.push(
        Intent::new(
            NAME,
            "the PVC requests more storage",
            Action::Patch {
                kind: kinds::PERSISTENT_VOLUME.clone(),
                namespace: String::new(),
                name: volume.metadata.name.clone().unwrap_or_default(),
                subresource: Subresource::Main,
                patch,
            },
        )
        .with_event(event),
    );
}
