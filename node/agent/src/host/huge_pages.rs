//! The machine's preallocated huge pages, and the limits of pods and containers on them.

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use std::collections::BTreeMap;
use trireme_container::{Cgroup, ContainerError};
use trireme_model::quantity::Quantity;

/// The error for an emptyDir medium that does not identify exactly one huge page size.
#[derive(Debug, thiserror::Error)]
#[error("the medium {medium} must match exactly one of the pod's hugepages-SIZE limits")]
pub(crate) struct PageSizeError {
    medium: String,
}

/// The huge pages of one size.
pub(crate) struct Pool {
    page_kib: u64,
    pub total_bytes: u64,
}

pub(crate) fn pools() -> Vec<Pool> {
    pools_in("/sys/kernel/mm/hugepages".as_ref())
}

/// Returns the pools in the `hugepages` directory of the machine or of a NUMA node.
pub(crate) fn pools_in(directory: &std::path::Path) -> Vec<Pool> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| {
            let page_kib: u64 = entry
                .file_name()
                .to_str()?
                .strip_prefix("hugepages-")?
                .strip_suffix("kB")?
                .parse()
                .ok()?;
            let pages: u64 = std::fs::read_to_string(entry.path().join("nr_hugepages"))
                .ok()?
                .trim()
                .parse()
                .ok()?;
            Some(Pool {
                page_kib,
                total_bytes: pages * page_kib * 1024,
            })
        })
        .collect()
}

impl Pool {
    /// Returns the page size, such as `2M`.
    fn size(&self) -> String {
        match self.page_kib {
            kib if kib >= 1 << 20 => format!("{}G", kib >> 20),
            kib if kib >= 1 << 10 => format!("{}M", kib >> 10),
            kib => format!("{kib}K"),
        }
    }

    pub fn resource(&self) -> String {
        format!("hugepages-{}i", self.size())
    }

    /// Returns the page size as the hugetlb controller names it, such as `2MB`.
    fn cgroup_size(&self) -> String {
        format!("{}B", self.size())
    }

    /// Returns the limit for this page size, if `resources` has one. Unlike for CPU and memory, 0 is a limit.
    fn declared_bytes(&self, resources: Option<&ResourceRequirements>) -> Option<u64> {
        let limit = resources?.limits.as_ref()?.get(&self.resource())?;
        u64::try_from(Quantity::parse(&limit.0).ok()?.value()).ok()
    }

    /// Returns a container's own limit, or else the pod-level limit, or else 0.
    fn container_limit_bytes(&self, pod: &Pod, container: &Container) -> u64 {
        let pod_level = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref());
        self.declared_bytes(container.resources.as_ref())
            .or_else(|| self.declared_bytes(pod_level))
            .unwrap_or(0)
    }

    /// Returns the most that a pod's containers can use at one time.
    fn limit_bytes(&self, pod: &Pod) -> u64 {
        let Some(spec) = &pod.spec else { return 0 };

        let mut running = 0u64;
        let mut peak = 0;
        let init = spec.init_containers.iter().flatten().map(|container| {
            (
                container,
                container.restart_policy.as_deref() == Some("Always"),
            )
        });
        for (container, keeps_running) in
            init.chain(spec.containers.iter().map(|container| (container, true)))
        {
            let own = self.declared_bytes(container.resources.as_ref());
            let total = running.saturating_add(own.unwrap_or(0));
            peak = peak.max(total);
            if keeps_running {
                running = total;
            }
        }
        self.declared_bytes(spec.resources.as_ref()).unwrap_or(peak)
    }
}

/// Limits a pod's cgroup to the huge pages that the pod asks for.
pub(crate) fn limit(pod: &Pod, cgroup: &str) -> Result<(), ContainerError> {
    pools()
        .iter()
        .filter(|pool| pool.total_bytes > 0)
        .try_for_each(|pool| {
            Cgroup::new(cgroup).limit_huge_pages(&pool.cgroup_size(), pool.limit_bytes(pod))
        })
}

/// Returns a container's limit in bytes for each page size that the machine has preallocated.
pub(crate) fn container_limits(pod: &Pod, container: &Container) -> BTreeMap<String, u64> {
    pools()
        .iter()
        .filter(|pool| pool.total_bytes > 0)
        .map(|pool| {
            (
                pool.cgroup_size(),
                pool.container_limit_bytes(pod, container),
            )
        })
        .collect()
}

/// Returns the page size for an `emptyDir` with the medium `HugePages` or `HugePages-SIZE`.
pub(crate) fn page_size(pod: &Pod, medium: &str) -> Result<String, PageSizeError> {
    let mut matching = pools();
    matching.retain(|pool| {
        pool.limit_bytes(pod) > 0
            && (medium == "HugePages" || medium.eq_ignore_ascii_case(&pool.resource()))
    });
    match &matching[..] {
        [only] => Ok(only.size()),
        _ => Err(PageSizeError {
            medium: medium.to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use trireme_model::typed::Typed;

    /// Returns the limits on 2 MiB pages of three containers, which declare 2Mi, 0 and nothing.
    fn limits_with(pod_level: Value) -> Vec<u64> {
        let containers = json!([
            {"name": "own", "resources": {"limits": {"hugepages-2Mi": "2Mi"}}},
            {"name": "zero", "resources": {"limits": {"hugepages-2Mi": "0"}}},
            {"name": "unset"},
        ]);
        let spec = json!({"resources": {"limits": pod_level}, "containers": containers});
        let pod = Pod::read(json!({"metadata": {}, "spec": spec})).unwrap();
        let pool = Pool {
            page_kib: 2048,
            total_bytes: 1 << 30,
        };

        let containers = &pod.spec.as_ref().unwrap().containers;
        containers
            .iter()
            .map(|container| pool.container_limit_bytes(&pod, container))
            .collect()
    }

    #[test]
    fn container_without_a_limit_inherits_the_pod_level_limit() {
        let limits = limits_with(json!({"hugepages-2Mi": "8Mi"}));
        assert_eq!(limits, [2 << 20, 0, 8 << 20]);
    }

    #[test]
    fn container_gets_no_pages_of_a_size_without_a_limit() {
        let limits = limits_with(json!({"hugepages-1Gi": "1Gi"}));
        assert_eq!(limits, [2 << 20, 0, 0]);
    }
}
