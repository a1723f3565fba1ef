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
    /// The objects that admission reads when it admits other objects, such as ServiceAccounts and PriorityClasses.
    Prerequisites,
    /// All objects that belong to no other stage, including custom resources.
    Others,
    /// ReplicaSets, ControllerRevisions and Jobs. They precede their owners, which would otherwise create new ones.
    Revisions,
    /// Pods and their controllers. They come late, so that an operator starts after its custom resources exist.
    Workloads,
    /// Quotas, admission webhooks and policies, and APIServices. They come last, because they could reject objects that
    /// the source has accepted, or call pods that do not run yet.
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
            | "PersistentVolume" => Stage::Prerequisites,
            "ReplicaSet" | "ControllerRevision" | "Job" => Stage::Revisions,
            "Deployment"
            | "StatefulSet"
            | "DaemonSet"
            | "CronJob"
            | "ReplicationController"
            | "Pod" => Stage::Workloads,
            "ResourceQuota" | "APIService" => Stage::Policies,
            _ if group(object) == "admissionregistration.k8s.io" => Stage::Policies,
            _ => Stage::Others,
        }
    }
}
