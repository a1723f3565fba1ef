//! Restores the cgroup limits of pods and containers after another program has changed them.

use std::fs;
use std::sync::{RwLock, RwLockReadGuard};

use crate::cgroup::{CPU_PERIOD_US, Cgroup, Cpuset, Limits, Qos, shares_to_weight};
use crate::cpu_weight::{self, V1_SHARES};
use crate::error::ContainerError;
use crate::hierarchy::is_unified;
use crate::runtime::Runtime;
use crate::sandbox::{PODS_DIR, PodSandbox, SANDBOX_FILE};
use crate::spec::ContainerSpec;
use crate::state::{ContainerState, SPEC_FILE, read_json, write_json};

/// The kernel rounds a memory limit down to whole pages, which have at most this size.
const MAX_PAGE_BYTES: u64 = 64 << 10;

/// Keeps a restoration from undoing a resize whose new limits are in the cgroup, but not yet in the state file.
static LIMITS: RwLock<()> = RwLock::new(());

/// Defers restorations while the returned guard lives.
pub(crate) fn changing_limits() -> RwLockReadGuard<'static, ()> {
    trireme_sync::read(&LIMITS)
}

impl Cgroup {
    /// Applies `limits` again if the cgroup has others, and then adds its path to `restored`.
    pub fn restore(
        &self,
        limits: &Limits,
        restored: &mut Vec<String>,
    ) -> Result<(), ContainerError> {
        if !self.has_limits(limits) {
            self.apply(limits)?;
            restored.push(self.path().to_owned());
        }
        Ok(())
    }

    /// A file that cannot be read counts as unchanged, because the cgroup of an exiting container disappears.
    fn has_limits(&self, limits: &Limits) -> bool {
        let period = limits.cpu_period_us.unwrap_or(CPU_PERIOD_US);
        let text = |number: Option<u64>| number.map(|number| number.to_string());
        let mut files = vec![("pids", "pids.max", text(limits.pids))];
        for (file, value) in limits.cpuset.iter().flat_map(Cpuset::files) {
            files.push(("cpuset", file, Some(value.to_owned())));
        }
        let memory_file = if is_unified() {
            let bandwidth = limits.cpu_quota_us.map(|quota| format!("{quota} {period}"));
            files.push(("cpu", "cpu.max", bandwidth));
            files.push((
                "cpu",
                "cpu.weight",
                text(limits.cpu_shares.map(shares_to_weight)),
            ));
            "memory.max"
        } else {
            let shares = limits
                .cpu_shares
                .map(|shares| shares.clamp(V1_SHARES.min, V1_SHARES.max));
            files.push(("cpu", "cpu.cfs_quota_us", text(limits.cpu_quota_us)));
            files.push((
                "cpu",
                "cpu.cfs_period_us",
                text(limits.cpu_quota_us.and(Some(period))),
            ));
            files.push(("cpu", "cpu.shares", text(shares)));
            "memory.limit_in_bytes"
        };

        let has_memory_limit = limits.memory_bytes.is_none_or(|wanted| {
            self.read("memory", memory_file).is_none_or(|current| {
                current
                    .parse()
                    .is_ok_and(|bytes: u64| bytes.abs_diff(wanted) < MAX_PAGE_BYTES)
            })
        });
        has_memory_limit
            && files.into_iter().all(|(controller, file, wanted)| {
                wanted.is_none_or(|wanted| {
                    self.read(controller, file)
                        .is_none_or(|current| current == wanted)
                })
            })
    }
}

/// Applies a container's new cpuset. What it no longer restricts returns to the pod's value.
fn apply_cpuset(spec: &ContainerSpec, previous: Cpuset) -> Result<(), ContainerError> {
    let pod = Cgroup::new(&spec.cgroup_parent);
    let inherited = |file: &str| {
        pod.read("cpuset", &format!("{file}.effective"))
            .or_else(|| pod.read("cpuset", file))
    };
    let wanted = spec.limits.cpuset.clone().unwrap_or_default();
    let cpuset = Cpuset {
        cpus: wanted
            .cpus
            .or_else(|| previous.cpus.and(inherited("cpuset.cpus"))),
        mems: wanted
            .mems
            .or_else(|| previous.mems.and(inherited("cpuset.mems"))),
    };
    Cgroup::new(spec.cgroup_path()).apply(&Limits {
        cpuset: Some(cpuset),
        ..Limits::default()
    })
}

impl Runtime {
    /// Gives each running container the cpuset that `cpuset_of` returns for its ID. Calls do not overlap.
    pub fn update_cpusets(
        &self,
        cpuset_of: &dyn Fn(&str) -> Option<Cpuset>,
    ) -> Result<(), ContainerError> {
        let _exclusive = trireme_sync::write(&LIMITS);
        let mut result = Ok(());
        for mut container in self.list()? {
            let cpuset = cpuset_of(&container.id);
            let is_running = matches!(container.state, ContainerState::Running { .. });
            if !is_running || cpuset == container.spec.limits.cpuset {
                continue;
            }

            let spec = &mut container.spec;
            let previous = std::mem::replace(&mut spec.limits.cpuset, cpuset);
            let updated = apply_cpuset(spec, previous.unwrap_or_default())
                .and_then(|()| write_json(&self.directory(&spec.id).join(SPEC_FILE), spec, false));
            if self.running(&spec.id).is_ok() {
                result = result.and(updated);
            }
        }
        result
    }

    /// Restores the limits of all pods and running containers, and the CPU weights of the QoS classes. Adds the paths of
    /// the cgroups that had changed to `restored`.
    pub fn restore_limits(&self, restored: &mut Vec<String>) -> Result<(), ContainerError> {
        let _exclusive = trireme_sync::write(&LIMITS);
        let mut result = Ok(());

        // Pods come first, because cgroup v1 rejects a container's CPU quota that exceeds its pod's.
        let pods = fs::read_dir(self.config().state_dir.join(PODS_DIR));
        for entry in pods.into_iter().flatten().flatten() {
            if let Ok(Some(sandbox)) = read_json::<PodSandbox>(&entry.path().join(SANDBOX_FILE)) {
                let cgroup = Cgroup::new(sandbox.cgroup_parent);
                result = result.and(cgroup.restore(&sandbox.spec.limits, restored));
            }
        }
        for container in self.list()? {
            if let ContainerState::Running { .. } = container.state {
                let cgroup = Cgroup::new(container.spec.cgroup_path());
                result = result.and(cgroup.restore(&container.spec.limits, restored));
            }
        }

        for class in [Qos::Burstable, Qos::BestEffort] {
            let cgroup = Cgroup::new(self.qos_cgroup(class));
            if cgroup.exists() && cpu_weight::update_qos_weight(&cgroup, class)? {
                restored.push(cgroup.path().to_owned());
            }
        }
        result
    }
}
