//! The machine's preallocated huge pages, and a pod's share of them.

use k8s_openapi::api::core::v1::Pod;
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
    let entries = std::fs::read_dir("/sys/kernel/mm/hugepages")
        .into_iter()
        .flatten()
        .flatten();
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

    /// Returns the most that a pod's containers can use at one time.
    fn limit_bytes(&self, pod: &Pod) -> u64 {
        let Some(spec) = &pod.spec else { return 0 };
        let limit = |resources: &Option<k8s_openapi::api::core::v1::ResourceRequirements>| {
            u64::try_from(
                Quantity::parse(
                    &resources
                        .as_ref()?
                        .limits
                        .as_ref()?
                        .get(&self.resource())?
                        .0,
                )
                .ok()?
                .value(),
            )
            .ok()
        };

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
            let total = running.saturating_add(limit(&container.resources).unwrap_or(0));
            peak = peak.max(total);
            if keeps_running {
                running = total;
            }
        }
        limit(&spec.resources).unwrap_or(peak)
    }
}

/// Limits a pod's cgroup to the huge pages that the pod asks for.
pub(crate) fn limit(pod: &Pod, cgroup: &str) -> Result<(), ContainerError> {
    pools()
        .iter()
        .filter(|pool| pool.total_bytes > 0)
        .try_for_each(|pool| {
            Cgroup::new(cgroup)
                .limit_huge_pages(&format!("{}B", pool.size()), pool.limit_bytes(pod))
        })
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
