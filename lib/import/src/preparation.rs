//! The order in which objects are created, and the changes that another cluster needs.

use serde_json::{Value, json};
use trireme_model::meta;

use crate::selection::is_kubernetes;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Definitions,
    Namespaces,
    /// The objects that admission reads when it admits other objects.
    Prerequisites,
    Others,
    /// These precede their owners, which would otherwise create their own.
    Revisions,
    /// Operators start after their custom resources exist.
    Workloads,
    /// These could reject objects that the source has accepted, or call pods that do not run yet.
    Policies,
}

impl Stage {
    pub fn of(object: &Value) -> Stage {
        match meta::kind(object) {
            _ if !is_kubernetes(object) => Stage::Others,
            "CustomResourceDefinition" => Stage::Definitions,
            "Namespace" => Stage::Namespaces,
            "ServiceAccount" | "PriorityClass" | "RuntimeClass" | "StorageClass"
            | "PersistentVolume" => Stage::Prerequisites,
            "ReplicaSet" | "ControllerRevision" | "Job" => Stage::Revisions,
            "Deployment"
            | "StatefulSet"
            | "DaemonSet"
            | "CronJob"
            | "ReplicationController"
            | "Pod" => Stage::Workloads,
            "ResourceQuota" | "APIService" => Stage::Policies,
            _ if crate::group(object) == "admissionregistration.k8s.io" => Stage::Policies,
            _ => Stage::Others,
        }
    }
}

fn remove(object: &mut Value, pointer: &str, fields: &[&str]) {
    if let Some(Value::Object(map)) = object.pointer_mut(pointer) {
        map.retain(|key, _| !fields.contains(&key.as_str()));
    }
}

/// Removes what only holds in the source, including the owner references, whose UIDs change. Returns the change that the
/// user should know about, if any.
pub fn prepare(object: &mut Value) -> Option<&'static str> {
    remove(
        object,
        "/metadata",
        &[
            "uid",
            "resourceVersion",
            "generation",
            "creationTimestamp",
            "selfLink",
            "ownerReferences",
        ],
    );
    match meta::kind(object) {
        _ if !is_kubernetes(object) => {}
        "Pod" => remove(object, "/spec", &["nodeName", "ephemeralContainers"]),
        "Job" if object["spec"]["manualSelector"] != true => {
            remove(object, "/spec", &["selector"]);
            for labels in ["/metadata/labels", "/spec/template/metadata/labels"] {
                remove(
                    object,
                    labels,
                    &["controller-uid", "batch.kubernetes.io/controller-uid"],
                );
            }
            return Some("starts from the beginning");
        }
        "Secret" if object["type"] == "kubernetes.io/service-account-token" => {
            remove(object, "/data", &["token", "ca.crt"]);
            remove(
                object,
                "/metadata/annotations",
                &["kubernetes.io/service-account.uid"],
            );
            return Some("gets a new token");
        }
        "PersistentVolumeClaim" => {
            remove(
                object,
                "/metadata/annotations",
                &[
                    "pv.kubernetes.io/bind-completed",
                    "pv.kubernetes.io/bound-by-controller",
                ],
            );
            // The target's default class would not match the volume.
            if object["spec"]["volumeName"].is_string()
                && object["spec"]["storageClassName"].is_null()
            {
                object["spec"]["storageClassName"] = json!("");
            }
        }
        "PersistentVolume" => {
            // A released volume keeps its claim's UID, so that no new claim of that name gets its data.
            if object["status"]["phase"] != "Released" && object["status"]["phase"] != "Failed" {
                remove(object, "/spec/claimRef", &["uid", "resourceVersion"]);
            }
            let policy = object
                .pointer_mut("/spec/persistentVolumeReclaimPolicy")
                .filter(|it| **it != "Retain")?;
            *policy = json!("Retain");
            return Some(
                "its reclaim policy is now Retain, because the source may still use the data",
            );
        }
        _ => {}
    }
    None
}

/// Removes the addresses or the node ports of a Service if `error` rejects them. Returns what was changed.
pub fn release_allocations(service: &mut Value, error: &str) -> Option<&'static str> {
    let before =
        Some(service.clone()).filter(|it| meta::kind(it) == "Service" && is_kubernetes(it))?;
    let note = if error.contains("spec.clusterIP") || error.contains("spec.ipFamil") {
        remove(service, "/spec", &["clusterIPs", "ipFamilies"]);
        if service["spec"]["clusterIP"] != "None" {
            remove(service, "/spec", &["clusterIP"]);
        }
        "gets a new address, because its own is taken or outside the Service CIDR"
    } else if error.contains("spec.healthCheckNodePort") {
        remove(service, "/spec", &["healthCheckNodePort"]);
        "gets a new health check node port"
    } else {
        let index = error.split_once("].nodePort")?.0.rsplit('[').next()?;
        remove(service, &format!("/spec/ports/{index}"), &["nodePort"]);
        "gets a new node port, because its own is taken or outside the range"
    };
    (*service != before).then_some(note)
}
