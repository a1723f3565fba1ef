//! The order in which objects are created in the target.

use serde_json::Value;
use trireme_model::meta;

use crate::object::{group, is_kubernetes};

/// A group of objects that are created together. Stages are ordered, and each is completed before the next begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// CRDs, which must exist before their custom resources.
    Definitions,
    /// Namespaces, which must exist before the objects in them.
    Namespaces,
    /// The objects that controllers read when other objects appear, such as ServiceAccounts and volumes. Services are
    /// among them, so that no generated Service takes their addresses.
    Prerequisites,
    /// All objects that belong to no other stage, including custom resources.
    Others,
    /// ReplicaSets, ControllerRevisions, Jobs and pods. They precede their owners, which would otherwise create new ones.
    Revisions,
    /// The controllers of pods.
    Workloads,
    /// Quotas, admission webhooks and policies, and APIServices. They come last, because they could call pods that do not
    /// run yet.
    Policies,
}

impl Stage {
    /// Returns the stage in which `object` is created.
    pub fn of(object: &Value) -> Stage {
        if !is_kubernetes(object) {
            return Stage::Others;
        }

        match meta::kind(object) {
            "CustomResourceDefinition" => Stage::Definitions,
            "Namespace" => Stage::Namespaces,
            "ServiceAccount" | "PriorityClass" | "RuntimeClass" | "StorageClass"
            | "PersistentVolume" | "Service" => Stage::Prerequisites,
            "ReplicaSet" | "ControllerRevision" | "Job" | "Pod" => Stage::Revisions,
            "Deployment" | "StatefulSet" | "DaemonSet" | "CronJob" | "ReplicationController" => {
                Stage::Workloads
            }
            "ResourceQuota" | "APIService" => Stage::Policies,
            _ if group(object) == "admissionregistration.k8s.io" => Stage::Policies,
            _ => Stage::Others,
        }
    }
}
