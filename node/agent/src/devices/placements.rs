//! The state of the CPU, memory and topology managers: each pod's placement, which is checkpointed in its directory.

use crate::host::checkpoint::{self, PodDirectory};
use crate::host::container_id;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use trireme_container::{ContainerError, Cpuset, Runtime};
use trireme_node_lifecycle::numa::{
    self, Allocator, ContainerPlacement, DevicePools, PlacementError, PodPlacement,
};
use trireme_sync::lock;

/// The kubelet's checkpoint. KubeVirt reads the policy from it.
const POLICY_FILE: &str = "cpu_manager_state";

pub(crate) struct Placements {
    pub allocator: Arc<Allocator>,
    by_pod: Mutex<BTreeMap<String, PodPlacement>>,
}

impl Placements {
    /// Restores the checkpointed placements that the machine and the settings still allow.
    pub fn open(data: &Path, allocator: Arc<Allocator>) -> Placements {
        let policy_file = data.join(POLICY_FILE);
        if !allocator.settings().has_static_cpus {
            let _ = std::fs::remove_file(policy_file);
        } else if let Err(error) =
            checkpoint::write_json(&policy_file, &json!({"policyName": "static"}))
        {
            tracing::warn!(%error, "failed to publish the CPU manager policy");
        }

        let mut by_pod = BTreeMap::new();
        for uid in checkpoint::pod_uids(data).unwrap_or_default() {
            let file = PodDirectory::new(data, &uid).placement();
            let Some(placement) = checkpoint::read_json(&file) else {
                continue;
            };
            if allocator.can_keep(&placement, &Vec::from_iter(by_pod.values())) {
                by_pod.insert(uid, placement);
            } else {
                let _ = std::fs::remove_file(file);
            }
        }
        Placements {
            allocator,
            by_pod: Mutex::new(by_pod),
        }
    }

    fn has_static_policy(&self) -> bool {
        !self.allocator.settings().exclusive_resources().is_empty()
    }

    /// Returns the pod's placement, which is new unless the pod had one before a restart.
    pub(super) fn place(
        &self,
        pod: &Pod,
        uid: &str,
        devices: DevicePools,
    ) -> Result<PodPlacement, PlacementError> {
        if !self.has_static_policy() && !self.allocator.aligns() {
            return Ok(Vec::new());
        }
        let mut by_pod = lock(&self.by_pod);
        if let Some(existing) = by_pod.get(uid) {
            return Ok(existing.clone());
        }

        let placement = self
            .allocator
            .place(pod, &Vec::from_iter(by_pod.values()), devices)?;
        by_pod.insert(uid.to_owned(), placement.clone());
        Ok(placement)
    }

    pub(super) fn save(&self, directory: &PodDirectory) -> io::Result<()> {
        let placement = lock(&self.by_pod).get(directory.uid()).cloned();
        placement.map_or(Ok(()), |placement| {
            checkpoint::write_json(&directory.placement(), &placement)
        })
    }

    pub(super) fn release(&self, directory: &PodDirectory) {
        if lock(&self.by_pod).remove(directory.uid()).is_some() {
            let _ = std::fs::remove_file(directory.placement());
        }
    }

    /// Returns true if a pod should have a placement, but has lost it or is older than the static policies.
    pub fn is_missing(&self, pod: &Pod, uid: &str) -> bool {
        self.has_static_policy() && numa::is_eligible(pod) && !lock(&self.by_pod).contains_key(uid)
    }

    pub fn has_exclusive_cpus(&self, uid: &str) -> bool {
        lock(&self.by_pod)
            .get(uid)
            .into_iter()
            .flatten()
            .any(|container| !container.cpus.is_empty())
    }

    /// Returns a container's placement, which is empty if it has nothing for itself.
    pub fn of_container(&self, uid: &str, name: &str) -> ContainerPlacement {
        lock(&self.by_pod)
            .get(uid)
            .into_iter()
            .flatten()
            .find(|container| container.name == name)
            .cloned()
            .unwrap_or_default()
    }

    pub fn cpuset(&self, uid: &str, name: &str) -> Option<Cpuset> {
        if !self.has_static_policy() {
            return None;
        }
        let mut own = self.of_container(uid, name);
        if own.cpus.is_empty() {
            own.cpus = self
                .allocator
                .shared_pool(&Vec::from_iter(lock(&self.by_pod).values()));
        }
        Some(Cpuset {
            cpus: self
                .allocator
                .settings()
                .has_static_cpus
                .then(|| own.cpus.to_string()),
            mems: (!own.memory_nodes.is_empty()).then(|| own.memory_nodes.to_string()),
        })
    }

    /// Moves the running containers to the current shared pool. Blocks.
    pub fn update_cpusets(&self, runtime: &Runtime) -> Result<(), ContainerError> {
        match self.allocator.settings().has_static_cpus {
            true => self.apply(runtime),
            false => Ok(()),
        }
    }

    /// Gives the running containers their cpusets, and removes those of a policy that has been disabled. Blocks.
    pub fn apply(&self, runtime: &Runtime) -> Result<(), ContainerError> {
        runtime.update_cpusets(&|id| {
            let (uid, name, _) = container_id::parse(id)?;
            self.cpuset(uid, name)
        })
    }
}
