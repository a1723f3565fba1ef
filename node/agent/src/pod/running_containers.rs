//! Lists a pod's running containers and their current resource usage, for metrics and eviction.

use crate::context::pod_index::PodSnapshot;
use crate::host::container_id::container_id;
use jiff::Timestamp;
use trireme_container::{Cgroup, ContainerState, Runtime, Stats};
use trireme_node_lifecycle::Instance;

/// A running container.
pub(crate) struct RunningContainer {
    pub name: String,
    pub id: String,
    pub attempt: u32,
    pub image: String,
    pub started: Timestamp,
    /// Host PID of the container's init process.
    pub pid: u32,
    pub cgroup: String,
    pub pod_cgroup: String,
    /// The container's current resource usage, or `None` if its cgroup statistics could not be read.
    pub stats: Option<Stats>,
}

/// Returns a pod's running containers, omitting any that has just exited.
pub(crate) fn running(runtime: &Runtime, snapshot: &PodSnapshot) -> Vec<RunningContainer> {
    let uid = snapshot.pod.metadata.uid.as_deref().unwrap_or_default();
    let records = snapshot.runtime.containers.iter();
    let found = records.filter_map(|(name, record)| {
        let Instance::Running {
            attempt,
            started_at,
            ..
        } = &record.instance
        else {
            return None;
        };
        let id = container_id(uid, name, *attempt);
        let status = runtime.status(&id).ok().flatten()?;
        let ContainerState::Running { pid, .. } = status.state else {
            return None;
        };
        let cgroup = status.spec.cgroup_path();
        Some(RunningContainer {
            name: name.clone(),
            id,
            attempt: *attempt,
            image: record.started_image.clone().unwrap_or_default(),
            started: *started_at,
            pid,
            stats: Cgroup::new(cgroup.as_str()).stats().ok(),
            cgroup,
            pod_cgroup: status.spec.cgroup_parent,
        })
    });
    found.collect()
}
