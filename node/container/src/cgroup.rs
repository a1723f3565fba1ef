//! Manages the cgroups of pods and containers. Two host layouts are supported: pure cgroup v2, and the hybrid layout,
//! which has v1 controllers plus a v2 hierarchy without controllers.
//!
//! A cgroup is identified by its absolute path, which is the same in every hierarchy. On the hybrid layout, a cgroup is
//! created in all hierarchies, because v2 provides `cgroup.kill` while v1 enforces the limits.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::devices::{self, DeviceRule};
use crate::error::ContainerError;
use crate::hierarchy::{Layout, is_unified, layout};

/// Resource limits of a container or pod. `None` means unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    pub memory_bytes: Option<u64>,
    /// CPU shares on the cgroup v1 scale, where 1024 is a request of one CPU. The minimum is 2.
    pub cpu_shares: Option<u64>,
    /// The CFS quota: how many microseconds of CPU time the cgroup may use in each period (`cpu_period_us`).
    pub cpu_quota_us: Option<u64>,
    /// CFS period in microseconds. Defaults to 100,000.
    pub cpu_period_us: Option<u64>,
    pub pids: Option<u64>,
    /// Huge page limits by page size, which is named like `2MB`. A size without an entry is unlimited.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub huge_page_bytes: BTreeMap<String, u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpuset: Option<Cpuset>,
}

/// The CPUs and NUMA nodes that a cgroup may use. Both are written as the kernel prints them, for example `0-3,8`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cpuset {
    pub cpus: Option<String>,
    pub mems: Option<String>,
}

impl Cpuset {
    /// Returns the cgroup files that are set, with their values.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&'static str, &str)> {
        [("cpuset.cpus", &self.cpus), ("cpuset.mems", &self.mems)]
            .into_iter()
            .filter_map(|(file, value)| Some((file, value.as_deref()?)))
    }
}

/// The pod's QoS class, which selects the parent of its cgroup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Qos {
    Guaranteed,
    Burstable,
    BestEffort,
}

/// A snapshot of a cgroup's resource usage.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// Cumulative CPU time since the cgroup was created.
    pub cpu_usage_ns: u64,
    pub memory_usage_bytes: u64,
    /// Memory usage minus inactive page cache, as the kubelet reports it.
    pub memory_working_set_bytes: u64,
    pub memory_rss_bytes: u64,
    pub processes: u64,
}

/// The kernel's default CFS period.
pub(crate) const CPU_PERIOD_US: u64 = 100_000;
/// Maximum number of attempts to remove a cgroup. A cgroup stays busy for a short time after its last process has been
/// reaped (under 20 ms in observations). If a cgroup is still busy after 200 attempts, 5 ms apart, a process is still
/// running in it.
const MAX_REMOVE_ATTEMPTS: u32 = 200;
const REMOVE_RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum depth to which child cgroups are traversed when listing processes or removing a cgroup. A container can
/// create such children itself.
const MAX_TREE_DEPTH: u32 = 16;

/// A cgroup, across all mounted hierarchies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cgroup {
    path: String,
}

impl Cgroup {
    /// Creates a handle to the cgroup at `path`, which is absolute and the same in every hierarchy.
    pub fn new(path: impl Into<String>) -> Self {
        Cgroup { path: path.into() }
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    fn error(&self, operation: &str, cause: impl std::fmt::Display) -> ContainerError {
        ContainerError::Cgroup {
            path: self.path.clone(),
            operation: operation.to_string(),
            cause: cause.to_string(),
        }
    }

    fn directory_in(&self, mount: &Path) -> PathBuf {
        mount.join(self.path.trim_start_matches('/'))
    }

    /// Returns this cgroup's directory in each hierarchy.
    fn directories(&self) -> Vec<PathBuf> {
        match layout() {
            Layout::Unified(root) => vec![self.directory_in(root)],
            Layout::Hybrid {
                mounts, unified, ..
            } => mounts
                .iter()
                .chain(unified.iter())
                .map(|m| self.directory_in(m))
                .collect(),
        }
    }

    pub(crate) fn controller(&self, name: &str) -> Option<PathBuf> {
        match layout() {
            Layout::Unified(root) => Some(self.directory_in(root)),
            Layout::Hybrid { controllers, .. } => {
                controllers.get(name).map(|m| self.directory_in(m))
            }
        }
    }

    pub(crate) fn unified(&self) -> Option<PathBuf> {
        match layout() {
            Layout::Unified(root) => Some(self.directory_in(root)),
            Layout::Hybrid { unified, .. } => unified.as_ref().map(|m| self.directory_in(m)),
        }
    }

    /// Creates the cgroup and its parents in every hierarchy. Existing cgroups are kept.
    pub fn create(&self) -> Result<(), ContainerError> {
        match layout() {
            Layout::Unified(root) => self.create_unified(root),
            Layout::Hybrid {
                controllers,
                mounts,
                unified,
            } => {
                for mount in mounts {
                    if controllers.get("cpuset") == Some(mount) {
                        self.create_cpuset(mount)?;
                    } else {
                        let directory = self.directory_in(mount);
                        fs::create_dir_all(&directory).map_err(|e| self.error("create", e))?;
                    }
                }
                if let Some(mount) = unified {
                    fs::create_dir_all(self.directory_in(mount))
                        .map_err(|e| self.error("create", e))?;
                }
                Ok(())
            }
        }
    }

    /// Creates the cgroup on v2, where each ancestor must enable the controllers in `cgroup.subtree_control`.
    fn create_unified(&self, root: &Path) -> Result<(), ContainerError> {
        let mut directory = root.to_path_buf();
        for part in self.path.split('/').filter(|p| !p.is_empty()) {
            let available =
                fs::read_to_string(directory.join("cgroup.controllers")).unwrap_or_default();
            for name in ["cpu", "memory", "pids", "cpuset", "io"] {
                if available.split_whitespace().any(|c| c == name) {
                    // Ignore a failure to enable the controller for child cgroups. The write fails if this cgroup
                    // itself contains processes. In that case, setting the limits fails later with a more specific
                    // error.
                    let _ = fs::write(directory.join("cgroup.subtree_control"), format!("+{name}"));
                }
            }
            directory.push(part);
            make_directory(&directory).map_err(|e| self.error("create", e))?;
        }
        Ok(())
    }

    /// Creates a v1 cpuset. It accepts no processes until `cpuset.cpus` and `cpuset.mems` are set, so both are copied
    /// from the parent.
    fn create_cpuset(&self, mount: &Path) -> Result<(), ContainerError> {
        let mut directory = mount.to_path_buf();
        for part in self.path.split('/').filter(|p| !p.is_empty()) {
            let parent = directory.clone();
            directory.push(part);
            make_directory(&directory).map_err(|e| self.error("create", e))?;
            for file in ["cpuset.cpus", "cpuset.mems"] {
                let current = fs::read_to_string(directory.join(file)).unwrap_or_default();
                if current.trim().is_empty() {
                    let inherited = fs::read_to_string(parent.join(file))
                        .map_err(|e| self.error("read the parent's cpuset", e))?;
                    fs::write(directory.join(file), inherited.trim())
                        .map_err(|e| self.error("initialise the cpuset", e))?;
                }
            }
        }
        Ok(())
    }

    /// Applies the limits that are set in `limits` and leaves the others unchanged.
    pub fn apply(&self, limits: &Limits) -> Result<(), ContainerError> {
        for (file, value) in limits.cpuset.iter().flat_map(Cpuset::files) {
            self.write("cpuset", file, value)?;
        }
        for (size, bytes) in &limits.huge_page_bytes {
            self.limit_huge_pages(size, *bytes)?;
        }
        if is_unified() {
            self.apply_unified(limits)
        } else {
            self.apply_v1(limits)
        }
    }

    /// Limits the use of huge pages of one size, which is named like `2MB`.
    pub fn limit_huge_pages(&self, size: &str, bytes: u64) -> Result<(), ContainerError> {
        let mut v1_files = self
            .directories()
            .into_iter()
            .map(|directory| directory.join(format!("hugetlb.{size}.limit_in_bytes")));
        let mut file = v1_files.find(|path| path.exists());
        if file.is_none()
            && let Some(directory) = self.unified()
        {
            let parents: Vec<_> = directory
                .ancestors()
                .skip(1)
                .map(|parent| parent.join("cgroup.subtree_control"))
                .take_while(|path| path.exists())
                .collect();
            for control in parents.iter().rev() {
                let _ = fs::write(control, "+hugetlb");
            }
            file = Some(directory.join(format!("hugetlb.{size}.max"))).filter(|path| path.exists());
        }
        // Like the kubelet, do without the limit on a kernel that lacks the controller.
        let Some(file) = file else { return Ok(()) };
        // The limit on reservations makes `mmap` fail, instead of a later page fault. It exists since Linux 5.7.
        let _ = fs::write(
            file.with_extension("rsvd")
                .with_added_extension(file.extension().unwrap_or_default()),
            bytes.to_string(),
        );
        fs::write(file, bytes.to_string()).map_err(|e| self.error("limit huge pages", e))
    }

    /// On cgroup v2, sets `memory.oom.group` so that an OOM kill terminates every process in the cgroup. Use this for
    /// container cgroups, because a container's main process may not notice that a child process was killed. Do not use
    /// it for pod cgroups, because an OOM kill would then also terminate containers that are within their limits.
    pub(crate) fn enable_oom_group_kill(&self) {
        if is_unified() {
            // Ignore errors, because `memory.oom.group` does not exist before Linux 4.19 or without the memory
            // controller.
            let _ = self.write("memory", "memory.oom.group", "1");
        }
    }

    /// On cgroup v2, keeps the cgroup's memory out of swap, like the kubelet's `NoSwap` behaviour.
    pub(crate) fn disable_swap(&self) {
        if is_unified() {
            // Ignore errors, because `memory.swap.max` does not exist if swap accounting is disabled.
            let _ = self.write("memory", "memory.swap.max", "0");
        }
    }

    /// Returns the sum of the numeric value of `file` over all direct child cgroups.
    pub(crate) fn sum_over_children(&self, controller: &str, file: &str) -> u64 {
        let directory = self.controller(controller).map(fs::read_dir);
        let children = directory.into_iter().flatten().flatten().flatten();
        children
            .filter_map(|child| fs::read_to_string(child.path().join(file)).ok())
            .filter_map(|text| text.trim().parse::<u64>().ok())
            .fold(0, u64::saturating_add)
    }

    pub(crate) fn read(&self, controller: &str, file: &str) -> Option<String> {
        let text = fs::read_to_string(self.controller(controller)?.join(file)).ok()?;
        Some(text.trim().to_owned())
    }

    pub(crate) fn write(
        &self,
        controller: &str,
        file: &str,
        value: &str,
    ) -> Result<(), ContainerError> {
        let directory = self.controller(controller).ok_or_else(|| {
            self.error(
                &format!("set {file}"),
                format!("this host has no {controller} controller"),
            )
        })?;
        fs::write(directory.join(file), value)
            .map_err(|e| self.error(&format!("set {file} to {value}"), e))
    }

    fn apply_unified(&self, limits: &Limits) -> Result<(), ContainerError> {
        if let Some(bytes) = limits.memory_bytes {
            self.write("memory", "memory.max", &bytes.to_string())?;
            self.disable_swap();
        }
        if let Some(shares) = limits.cpu_shares {
            self.write("cpu", "cpu.weight", &shares_to_weight(shares).to_string())?;
        }
        if let Some(quota) = limits.cpu_quota_us {
            let period = limits.cpu_period_us.unwrap_or(CPU_PERIOD_US);
            self.write("cpu", "cpu.max", &format!("{quota} {period}"))?;
        }
        if let Some(pids) = limits.pids {
            self.write("pids", "pids.max", &pids.to_string())?;
        }
        Ok(())
    }

    fn apply_v1(&self, limits: &Limits) -> Result<(), ContainerError> {
        if let Some(bytes) = limits.memory_bytes {
            // The `memsw` limit (memory plus swap) must never be below the memory limit. It must therefore be written
            // first when the limit increases, and last when the limit decreases. To cover both cases, write the `memsw`
            // limit both before and after the memory limit. The `memsw` file does not exist if swap accounting is
            // disabled.
            let swap = || self.write("memory", "memory.memsw.limit_in_bytes", &bytes.to_string());
            let _ = swap();
            self.write("memory", "memory.limit_in_bytes", &bytes.to_string())?;
            let _ = swap();
        }
        if let Some(shares) = limits.cpu_shares {
            self.write("cpu", "cpu.shares", &shares.max(2).to_string())?;
        }
        if let Some(quota) = limits.cpu_quota_us {
            let period = limits.cpu_period_us.unwrap_or(CPU_PERIOD_US);
            self.write("cpu", "cpu.cfs_period_us", &period.to_string())?;
            self.write("cpu", "cpu.cfs_quota_us", &quota.to_string())?;
        }
        if let Some(pids) = limits.pids {
            self.write("pids", "pids.max", &pids.to_string())?;
        }
        Ok(())
    }

    /// On cgroup v2, allows the cgroup to access only the devices in `rules`. On cgroup v1, does nothing, because
    /// libcontainer restricts device access there.
    pub(crate) fn restrict_devices(&self, rules: &[DeviceRule]) -> Result<(), ContainerError> {
        match layout() {
            Layout::Unified(root) => devices::restrict(&self.directory_in(root), rules)
                .map_err(|e| self.error("restrict device access", e)),
            Layout::Hybrid { .. } => Ok(()),
        }
    }

    /// Moves a process into this cgroup in every hierarchy.
    pub fn join(&self, pid: u32) -> Result<(), ContainerError> {
        for directory in self.directories() {
            fs::write(directory.join("cgroup.procs"), pid.to_string())
                .map_err(|e| self.error(&format!("add process {pid}"), e))?;
        }
        Ok(())
    }

    /// Moves a process into this cgroup in the hierarchies that libcontainer does not manage. These exist only on hosts
    /// that use cgroup v1 controllers: they are the v2 hierarchy and the named v1 hierarchies.
    pub fn join_unmanaged(&self, pid: u32) -> Result<(), ContainerError> {
        let Layout::Hybrid {
            controllers,
            mounts,
            unified,
        } = layout()
        else {
            return Ok(());
        };
        let controlled = |mount: &PathBuf| controllers.values().any(|c| c == mount);
        for mount in mounts.iter().filter(|m| !controlled(m)).chain(unified) {
            fs::write(
                self.directory_in(mount).join("cgroup.procs"),
                pid.to_string(),
            )
            .map_err(|e| self.error(&format!("add process {pid}"), e))?;
        }
        Ok(())
    }

    pub fn exists(&self) -> bool {
        self.directories().iter().any(|d| d.exists())
    }

    /// Returns the PIDs in this cgroup and its descendants.
    pub fn processes(&self) -> Vec<u32> {
        let mut found = Vec::new();
        for directory in self.directories() {
            collect_processes(&directory, MAX_TREE_DEPTH, &mut found);
        }
        found.sort_unstable();
        found.dedup();
        found
    }

    /// Sends SIGKILL to every process in the cgroup.
    pub fn kill(&self) {
        if let Some(directory) = self.unified()
            && fs::write(directory.join("cgroup.kill"), "1").is_ok()
            && is_unified()
        {
            return;
        }
        // Fallback for cgroup v1 and for kernels before 5.14: list the processes and kill each one. Repeat this,
        // because a process may fork after it is listed and before it is killed.
        for _ in 0..MAX_KILL_ROUNDS {
            let processes = self.processes();
            if processes.is_empty() {
                return;
            }
            for pid in processes {
                let _ = kill(Pid::from_raw(pid as i32), Signal::SIGKILL);
            }
        }
    }

    /// Removes the cgroup and its descendants from every hierarchy, waiting a bounded time for processes to exit.
    pub fn remove(&self) -> Result<(), ContainerError> {
        for directory in self.directories() {
            let mut tries = 0;
            loop {
                match remove_tree(&directory, MAX_TREE_DEPTH) {
                    Ok(()) => break,
                    Err(e) if tries >= MAX_REMOVE_ATTEMPTS => return Err(self.error("remove", e)),
                    Err(_) => {
                        tries += 1;
                        std::thread::sleep(REMOVE_RETRY_INTERVAL);
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the number of OOM-killed processes in this cgroup.
    pub fn oom_kills(&self) -> u64 {
        let Some(directory) = self.controller("memory") else {
            return 0;
        };
        let file = if is_unified() {
            "memory.events"
        } else {
            "memory.oom_control"
        };
        let text = fs::read_to_string(directory.join(file)).unwrap_or_default();
        key_value(&text, "oom_kill").unwrap_or(0)
    }

    pub fn stats(&self) -> Result<Stats, ContainerError> {
        let number = |controller: &str, file: &str| -> Result<u64, ContainerError> {
            let directory = self
                .controller(controller)
                .ok_or_else(|| self.error(&format!("read {file}"), "no such controller"))?;
            let text = fs::read_to_string(directory.join(file))
                .map_err(|e| self.error(&format!("read {file}"), e))?;
            Ok(text.trim().parse().unwrap_or(0))
        };
        let text = |controller: &str, file: &str| -> String {
            self.controller(controller)
                .and_then(|d| fs::read_to_string(d.join(file)).ok())
                .unwrap_or_default()
        };
        let memory_stat = text("memory", "memory.stat");
        let (cpu_usage_ns, memory_usage_bytes, inactive, memory_rss_bytes) = if is_unified() {
            (
                key_value(&text("cpu", "cpu.stat"), "usage_usec").unwrap_or(0) * 1000,
                number("memory", "memory.current")?,
                key_value(&memory_stat, "inactive_file").unwrap_or(0),
                key_value(&memory_stat, "anon").unwrap_or(0),
            )
        } else {
            (
                number("cpuacct", "cpuacct.usage")?,
                number("memory", "memory.usage_in_bytes")?,
                key_value(&memory_stat, "total_inactive_file").unwrap_or(0),
                key_value(&memory_stat, "total_rss").unwrap_or(0),
            )
        };
        Ok(Stats {
            cpu_usage_ns,
            memory_usage_bytes,
            memory_working_set_bytes: memory_usage_bytes.saturating_sub(inactive),
            memory_rss_bytes,
            processes: number("pids", "pids.current").unwrap_or(0),
        })
    }
}

/// Maximum number of times that a cgroup's processes are listed and sent SIGKILL. This many rounds stop even a fork
/// bomb, provided that it runs under a PID limit.
const MAX_KILL_ROUNDS: u32 = 20;

fn make_directory(directory: &Path) -> std::io::Result<()> {
    match fs::create_dir(directory) {
        Err(e) if e.kind() == ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

fn children(directory: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(directory) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter(|e| e.file_type().is_ok_and(|t| t.is_dir()))
        .map(|e| e.path())
        .collect()
}

fn collect_processes(directory: &Path, depth: u32, found: &mut Vec<u32>) {
    if let Ok(text) = fs::read_to_string(directory.join("cgroup.procs")) {
        // The kernel lists a process as 0 if it is reaped while the file is being read, or is in another PID namespace.
        // A signal to PID 0 would go to the caller's own process group.
        let listed = text.lines().filter_map(|line| line.parse::<u32>().ok());
        found.extend(listed.filter(|pid| *pid != 0));
    }
    if depth > 0 {
        for child in children(directory) {
            collect_processes(&child, depth - 1, found);
        }
    }
}

fn remove_tree(directory: &Path, depth: u32) -> std::io::Result<()> {
    if depth > 0 {
        for child in children(directory) {
            remove_tree(&child, depth - 1)?;
        }
    }
    match fs::remove_dir(directory) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

pub(crate) fn key_value(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let (name, value) = line.split_once(' ')?;
        (name == key).then(|| value.trim().parse().ok())?
    })
}

/// Converts cgroup v1 CPU shares (2..=262144) to a v2 weight (1..=10000), using the conventional linear mapping of
/// container runtimes.
pub(crate) fn shares_to_weight(shares: u64) -> u64 {
    1 + (shares.clamp(2, 262_144) - 2) * 9_999 / 262_142
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_map_to_full_weight_range() {
        assert_eq!(shares_to_weight(0), 1);
        assert_eq!(shares_to_weight(2), 1);
        assert_eq!(shares_to_weight(1024), 39);
        assert_eq!(shares_to_weight(262_144), 10_000);
    }

    #[test]
    fn reaped_process_is_not_listed_as_pid_zero() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("cgroup.procs"), "41\n0\n43\n").unwrap();

        let mut found = Vec::new();
        collect_processes(directory.path(), 0, &mut found);
        assert_eq!(found, [41, 43]);
    }
}
