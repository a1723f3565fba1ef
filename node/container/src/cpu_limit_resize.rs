//! In-place resize: updates the CPU limit, CPU shares, memory limit and PID limit of running containers and pods.

use crate::cgroup::{Cgroup, Limits};
use crate::cgroup_restore::changing_limits;
use crate::cpu_weight;
use crate::error::ContainerError;
use crate::runtime::Runtime;
use crate::sandbox::{PodSandbox, SANDBOX_FILE};
use crate::state::{SPEC_FILE, read_json, write_json};

impl Limits {
    /// Returns these limits, with unset fields taken from `fallback`.
    fn or(&self, fallback: &Limits) -> Limits {
        let mut huge_page_bytes = fallback.huge_page_bytes.clone();
        huge_page_bytes.extend(self.huge_page_bytes.clone());
        Limits {
            memory_bytes: self.memory_bytes.or(fallback.memory_bytes),
            cpu_shares: self.cpu_shares.or(fallback.cpu_shares),
            cpu_quota_us: self.cpu_quota_us.or(fallback.cpu_quota_us),
            cpu_period_us: self.cpu_period_us.or(fallback.cpu_period_us),
            pids: self.pids.or(fallback.pids),
            huge_page_bytes,
            cpuset: self.cpuset.clone().or(fallback.cpuset.clone()),
        }
    }
}

impl Runtime {
    /// Updates the limits of a running container. Unset fields are left unchanged. Blocks on a few small file writes.
    pub fn resize(&self, id: &str, limits: &Limits) -> Result<(), ContainerError> {
        let _changing = changing_limits();
        self.running(id)?;
        let mut spec = self.spec(id)?;
        Cgroup::new(spec.cgroup_path()).apply(limits)?;
        spec.limits = limits.or(&spec.limits);
        write_json(&self.directory(id).join(SPEC_FILE), &spec, false)
    }

    /// Returns the current pod-level limits, or `None` if the pod has no sandbox.
    pub fn sandbox_limits(&self, pod_uid: &str) -> Result<Option<Limits>, ContainerError> {
        Ok(self.sandbox(pod_uid)?.map(|sandbox| sandbox.spec.limits))
    }

    /// Updates the pod-level limits, leaving unset fields unchanged. The pod-level limits must never be lower than the
    /// limits of the pod's containers.
    pub fn resize_sandbox(&self, pod_uid: &str, limits: &Limits) -> Result<(), ContainerError> {
        let _changing = changing_limits();
        let file = self.pod_directory(pod_uid).join(SANDBOX_FILE);
        let Some(mut sandbox) = read_json::<PodSandbox>(&file)? else {
            let id = pod_uid.to_string();
            return Err(ContainerError::NotFound { id });
        };
        Cgroup::new(sandbox.cgroup_parent.clone()).apply(limits)?;
        let qos = sandbox.spec.qos;
        cpu_weight::update_qos_weight(&Cgroup::new(self.qos_cgroup(qos)), qos)?;
        sandbox.spec.limits = limits.or(&sandbox.spec.limits);
        write_json(&file, &sandbox, false)
    }
}
