//! Host information and resource usage, read from `/proc` and `/sys`.

use std::path::Path;

use jiff::Timestamp;
use trireme_node_lifecycle::lsm::Modules;

/// The machine information reported in the Node object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    pub cpus: u64,
    pub memory_bytes: u64,
    pub swap_bytes: u64,
    pub storage_bytes: u64,
    pub machine_id: String,
    pub system_uuid: String,
    pub boot_id: String,
    pub kernel: String,
    pub os_image: String,
    pub architecture: &'static str,
}

fn read_trimmed(path: &str) -> String {
    std::fs::read_to_string(path)
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// Returns the boot ID, which changes at every reboot.
pub(crate) fn boot_id() -> String {
    read_trimmed("/proc/sys/kernel/random/boot_id")
}

/// Returns the Linux security modules that are enabled on this host.
pub(crate) fn security_modules() -> Modules {
    Modules {
        app_armor: read_trimmed("/sys/module/apparmor/parameters/enabled") == "Y",
        // Until an SELinux policy is loaded, every process has the context `kernel`.
        selinux: Path::new("/sys/fs/selinux/enforce").exists()
            && read_trimmed("/proc/self/attr/current").trim_end_matches('\0') != "kernel",
    }
}

/// Returns `PRETTY_NAME` from an os-release file.
pub(crate) fn pretty_name(os_release: &str) -> Option<String> {
    let value = os_release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))?;
    Some(value.trim().trim_matches('"').to_owned())
}

/// Returns a field of `/proc/meminfo` in bytes.
pub(crate) fn meminfo_bytes(meminfo: &str, field: &str) -> Option<u64> {
    let rest = meminfo
        .lines()
        .find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    let kib: u64 = rest.trim().trim_end_matches("kB").trim().parse().ok()?;
    Some(kib.saturating_mul(1024))
}

/// Returns the available and total bytes of the file system that contains `path`.
pub(crate) fn disk_bytes(path: &Path) -> Option<(u64, u64)> {
    let stat = rustix::fs::statvfs(path).ok()?;
    let size = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    Some((size(stat.f_bavail), size(stat.f_blocks)))
}

/// Returns the available and total inodes of the file system that contains `path`.
pub(crate) fn inodes(path: &Path) -> Option<(u64, u64)> {
    let stat = rustix::fs::statvfs(path).ok()?;
    Some((stat.f_favail, stat.f_files))
}

/// Returns the available and total memory in bytes.
pub(crate) fn memory_bytes() -> Option<(u64, u64)> {
    let meminfo = std::fs::read_to_string("/proc/meminfo").ok()?;
    Some((
        meminfo_bytes(&meminfo, "MemAvailable")?,
        meminfo_bytes(&meminfo, "MemTotal")?,
    ))
}

/// Resource usage of the whole host, calculated as the kubelet does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostUsage {
    pub booted: Timestamp,
    /// CPU time used since boot.
    pub cpu_ns: u64,
    pub memory_total_bytes: u64,
    pub memory_usage_bytes: u64,
    /// Memory usage minus the inactive page cache.
    pub memory_working_set_bytes: u64,
    pub memory_rss_bytes: u64,
}

pub(crate) fn load() -> Option<HostUsage> {
    let read = |path: &str| std::fs::read_to_string(path).ok();
    parse_load(&read("/proc/stat")?, &read("/proc/meminfo")?)
}

fn parse_load(stat: &str, meminfo: &str) -> Option<HostUsage> {
    /// Nanoseconds per unit of CPU time in `/proc/stat`. The unit is 1/100 second (`USER_HZ`), regardless of the
    /// kernel's tick rate.
    const TICK_NS: u64 = 10_000_000;
    let field = |name: &str| stat.lines().find_map(|line| line.strip_prefix(name));
    let times: Vec<u64> = field("cpu ")?
        .split_whitespace()
        .filter_map(|time| time.parse().ok())
        .collect();
    // The columns are user, nice, system, idle, iowait, irq and softirq. Skip idle and iowait.
    let busy: u64 = [0, 1, 2, 5, 6]
        .into_iter()
        .filter_map(|index| times.get(index))
        .sum();
    let memory = |name: &str| meminfo_bytes(meminfo, name);
    let total = memory("MemTotal")?;
    let usage = total.saturating_sub(memory("MemFree")?);
    Some(HostUsage {
        booted: Timestamp::from_second(field("btime ")?.trim().parse().ok()?).ok()?,
        cpu_ns: busy.saturating_mul(TICK_NS),
        memory_total_bytes: total,
        memory_usage_bytes: usage,
        memory_working_set_bytes: usage.saturating_sub(memory("Inactive(file)")?),
        memory_rss_bytes: memory("AnonPages")?,
    })
}

/// Returns the number of processes and threads on the host, and the kernel's limit on that number (`pid_max`).
pub(crate) fn processes() -> Option<(u64, u64)> {
    let pid_max: u64 = read_trimmed("/proc/sys/kernel/pid_max").parse().ok()?;
    let load = read_trimmed("/proc/loadavg");
    let tasks = load.split(' ').nth(3)?.split_once('/')?.1.parse().ok()?;
    Some((tasks, pid_max))
}

/// Returns the PID limit per pod: the configured value, or else half of `pid_max`, so that a fork bomb leaves PIDs for
/// other pods.
pub(crate) fn pod_pids_limit(configured: Option<u64>) -> Option<u64> {
    configured.or_else(|| Some(processes()?.1 / 2))
}

impl Machine {
    pub fn read(data: &Path) -> Machine {
        let cpus = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        let os_release = std::fs::read_to_string("/etc/os-release").unwrap_or_default();
        Machine {
            cpus,
            memory_bytes: memory_bytes().map_or(0, |(_, total)| total),
            swap_bytes: meminfo_bytes(&read_trimmed("/proc/meminfo"), "SwapTotal").unwrap_or(0),
            storage_bytes: disk_bytes(data).map_or(0, |(_, total)| total),
            machine_id: read_trimmed("/etc/machine-id"),
            system_uuid: read_trimmed("/sys/class/dmi/id/product_uuid"),
            boot_id: boot_id(),
            kernel: read_trimmed("/proc/sys/kernel/osrelease"),
            os_image: pretty_name(&os_release).unwrap_or_else(|| "Linux".to_owned()),
            architecture,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_files_are_read() {
        let meminfo = "MemTotal:       24576000 kB\nMemAvailable:   20000000 kB\n";
        assert_eq!(meminfo_bytes(meminfo, "MemTotal"), Some(24_576_000 * 1024));
        assert_eq!(meminfo_bytes(meminfo, "MemFree"), None);
        let release = "NAME=\"Debian\"\nPRETTY_NAME=\"Debian GNU/Linux 12 (bookworm)\"\n";
        assert_eq!(
            pretty_name(release).as_deref(),
            Some("Debian GNU/Linux 12 (bookworm)")
        );
        let stat = "cpu  100 10 40 9000 70 5 5 0 0 0\ncpu0 1 1 1 1\nbtime 1000\n";
        let meminfo = "MemTotal: 100 kB\nMemFree: 30 kB\nAnonPages: 40 kB\nInactive(file): 20 kB\n";
        let load = parse_load(stat, meminfo).unwrap();
        assert_eq!(load.cpu_ns, 1_600_000_000);
        assert_eq!(load.memory_working_set_bytes, 50 * 1024);
        assert!(super::load().is_some());
        let machine = Machine::read(Path::new("/"));
        assert!(machine.cpus > 0 && machine.memory_bytes > 0 && !machine.kernel.is_empty());
    }
}
