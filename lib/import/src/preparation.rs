//! The changes that an object needs before it can be created in another cluster.

use std::fmt;

use serde_json::{Value, json};
use trireme_model::meta;

use crate::object::{is_kubernetes, remove_fields};

/// The metadata that is valid only in the source. It includes the owner references, because their UIDs change.
const SOURCE_METADATA: [&str; 6] = [
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "selfLink",
    "ownerReferences",
];
/// The labels in which the API server records the UID of a Job.
const JOB_UID_LABELS: [&str; 2] = ["controller-uid", "batch.kubernetes.io/controller-uid"];
/// The annotations that mark a PersistentVolumeClaim as bound.
const CLAIM_BINDING_ANNOTATIONS: [&str; 2] = [
    "pv.kubernetes.io/bind-completed",
    "pv.kubernetes.io/bound-by-controller",
];

/// A difference between an imported object and its original that the user should know about.
///
/// `Display` prints a phrase that is written to follow the object's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A Job loses its progress.
    JobRestarts,
    /// The target issues a new token for a service account token Secret.
    NewToken,
    /// The reclaim policy of a PersistentVolume becomes `Retain`.
    VolumeRetained,
    /// The target allocates new cluster IPs for a Service.
    NewClusterIp,
    /// The target allocates a new health check node port for a Service.
    NewHealthCheckNodePort,
    /// The target allocates a new node port for one port of a Service.
    NewNodePort,
}

impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Change::JobRestarts => "starts from the beginning",
            Change::NewToken => "gets a new token",
            Change::VolumeRetained => {
                "its reclaim policy is now Retain, because the source may still use the data"
            }
            Change::NewClusterIp => {
                "gets a new address, because its own is taken or outside the Service CIDR"
            }
            Change::NewHealthCheckNodePort => "gets a new health check node port",
            Change::NewNodePort => {
                "gets a new node port, because its own is taken or outside the range"
            }
        })
    }
}

/// Removes the fields that are valid only in the source, such as UIDs, owner references and the node of a pod.
///
/// Returns the change that the user should know about, if any.
pub fn prepare(object: &mut Value) -> Option<Change> {
    remove_fields(object, "/metadata", &SOURCE_METADATA);
    if !is_kubernetes(object) {
        return None;
    }

    match meta::kind(object) {
        "Pod" => {
            remove_fields(object, "/spec", &["nodeName", "ephemeralContainers"]);
            None
        }
        "Job" if object["spec"]["manualSelector"] != true => {
            remove_generated_selector(object);
            Some(Change::JobRestarts)
        }
        "Secret" if object["type"] == "kubernetes.io/service-account-token" => {
            remove_token(object);
            Some(Change::NewToken)
        }
        "PersistentVolumeClaim" => {
            prepare_claim(object);
            None
        }
        "PersistentVolume" => prepare_volume(object),
        _ => None,
    }
}

/// Removes the selector and the labels that the source generated from a Job's UID.
fn remove_generated_selector(job: &mut Value) {
    remove_fields(job, "/spec", &["selector"]);
    remove_fields(job, "/metadata/labels", &JOB_UID_LABELS);
    remove_fields(job, "/spec/template/metadata/labels", &JOB_UID_LABELS);
}

/// Removes the source's credentials from a service account token Secret, so that the target fills in its own.
fn remove_token(secret: &mut Value) {
    remove_fields(secret, "/data", &["token", "ca.crt"]);
    remove_fields(
        secret,
        "/metadata/annotations",
        &["kubernetes.io/service-account.uid"],
    );
}

/// Lets the target bind a claim to its volume again.
fn prepare_claim(claim: &mut Value) {
    remove_fields(claim, "/metadata/annotations", &CLAIM_BINDING_ANNOTATIONS);

    // The target's default StorageClass would not match the volume.
    let spec = &claim["spec"];
    if spec["volumeName"].is_string() && spec["storageClassName"].is_null() {
        claim["spec"]["storageClassName"] = json!("");
    }
}

/// Lets the target bind a volume to its claim again, and prevents the target from deleting the volume's data.
fn prepare_volume(volume: &mut Value) -> Option<Change> {
    // A released volume keeps its claim's UID, so that no new claim of that name gets its data.
    let phase = &volume["status"]["phase"];
    let is_released = phase == "Released" || phase == "Failed";
    if !is_released {
        remove_fields(volume, "/spec/claimRef", &["uid", "resourceVersion"]);
    }

    let reclaim_policy = volume.pointer_mut("/spec/persistentVolumeReclaimPolicy")?;
    if *reclaim_policy == "Retain" {
        return None;
    }
    *reclaim_policy = json!("Retain");
    Some(Change::VolumeRetained)
}
