//! The status that Deployments, StatefulSets and DaemonSets have in common.

use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use serde_json::Value;
use trireme_model::meta;

use super::api::decode;

/// The numbers of a workload's pods, as its controller has counted them for one generation of its spec.
pub struct WorkloadStatus {
    pub observed_generation: Option<i64>,
    pub desired: i32,
    pub ready: i32,
    total: i32,
    updated: i32,
    available: i32,
}

impl WorkloadStatus {
    /// Returns `None` for an object of another kind.
    pub fn of(object: &Value) -> Option<WorkloadStatus> {
        match meta::kind(object) {
            "Deployment" => {
                let deployment: Deployment = decode(object)?;
                let status = deployment.status.unwrap_or_default();
                Some(WorkloadStatus {
                    observed_generation: status.observed_generation,
                    desired: deployment.spec?.replicas?,
                    total: status.replicas.unwrap_or(0),
                    updated: status.updated_replicas.unwrap_or(0),
                    available: status.available_replicas.unwrap_or(0),
                    ready: status.ready_replicas.unwrap_or(0),
                })
            }
            "StatefulSet" => {
                let set: StatefulSet = decode(object)?;
                let status = set.status.unwrap_or_default();
                Some(WorkloadStatus {
                    observed_generation: status.observed_generation,
                    desired: set.spec?.replicas?,
                    total: status.replicas,
                    updated: status.updated_replicas.unwrap_or(0),
                    available: status.available_replicas.unwrap_or(0),
                    ready: status.ready_replicas.unwrap_or(0),
                })
            }
            "DaemonSet" => {
                let status = decode::<DaemonSet>(object)?.status.unwrap_or_default();
                Some(WorkloadStatus {
                    observed_generation: status.observed_generation,
                    desired: status.desired_number_scheduled,
                    total: status.current_number_scheduled,
                    updated: status.updated_number_scheduled.unwrap_or(0),
                    available: status.number_available.unwrap_or(0),
                    ready: status.number_ready,
                })
            }
            _ => None,
        }
    }

    /// Returns the numbers that change while a rollout makes progress.
    pub fn progress(&self) -> [i32; 4] {
        [self.desired, self.total, self.updated, self.available]
    }

    pub fn is_rolled_out(&self) -> bool {
        self.progress() == [self.desired; 4]
    }
}
