//! cAdvisor's metrics for CPU throttling, limits, page cache, swap, OOM kills and block I/O.

use trireme_container::{Accounting, DeviceIo};
use trireme_metrics::MetricType::{Counter, Gauge};
use trireme_metrics::{Encoder, Labels};

pub(super) fn encode(cgroups: &[(Labels, Accounting)], encoder: &mut Encoder<'_>) {
    let mut write = |name: &str, kind, help: &str, value: fn(&Accounting) -> Option<f64>| {
        let mut family = encoder.family(name, kind, help);
        for (labels, cgroup) in cgroups {
            if let Some(value) = value(cgroup) {
                family.sample(labels, value);
            }
        }
    };
    // As in cAdvisor, only cgroups with a CPU limit have the CFS series.
    write(
        "container_cpu_cfs_periods_total",
        Counter,
        "CFS periods in which a container with a CPU limit was runnable.",
        |stats| stats.cpu_quota_us.map(|_| stats.cpu_periods as f64),
    );
    write(
        "container_cpu_cfs_throttled_periods_total",
        Counter,
        "CFS periods in which the container reached its CPU limit.",
        |stats| {
            stats
                .cpu_quota_us
                .map(|_| stats.cpu_throttled_periods as f64)
        },
    );
    write(
        "container_cpu_cfs_throttled_seconds_total",
        Counter,
        "Time for which the container was throttled.",
        |stats| {
            stats
                .cpu_quota_us
                .map(|_| stats.cpu_throttled_us as f64 / 1e6)
        },
    );
    write(
        "container_spec_cpu_quota",
        Gauge,
        "CPU limit, in microseconds per CFS period.",
        |stats| Some(stats.cpu_quota_us? as f64),
    );
    write(
        "container_spec_cpu_period",
        Gauge,
        "CFS period, in microseconds.",
        |stats| Some(stats.cpu_period_us? as f64),
    );
    write(
        "container_spec_memory_limit_bytes",
        Gauge,
        "Memory limit, or 0 if there is none.",
        |stats| Some(stats.memory_limit_bytes.unwrap_or(0) as f64),
    );
    write(
        "container_memory_cache",
        Gauge,
        "Size of the page cache, in bytes.",
        |stats| Some(stats.memory_cache_bytes as f64),
    );
    write(
        "container_memory_swap",
        Gauge,
        "Swap usage, in bytes.",
        |stats| Some(stats.memory_swap_bytes as f64),
    );
    write(
        "container_oom_events_total",
        Counter,
        "Processes that the OOM killer has killed.",
        |stats| Some(stats.oom_kills as f64),
    );

    let mut devices = Vec::new();
    for (labels, cgroup) in cgroups {
        for (number, io) in &cgroup.devices {
            devices.push((labels.clone().with("device", &device_path(number)), io));
        }
    }
    let mut write = |name: &str, help: &str, value: fn(&DeviceIo) -> u64| {
        let mut family = encoder.family(name, Counter, help);
        for (labels, io) in &devices {
            family.sample(labels, value(io));
        }
    };
    write(
        "container_fs_reads_total",
        "Reads from a block device.",
        |device| device.reads,
    );
    write(
        "container_fs_writes_total",
        "Writes to a block device.",
        |device| device.writes,
    );
    write(
        "container_fs_reads_bytes_total",
        "Bytes read from a block device.",
        |device| device.read_bytes,
    );
    write(
        "container_fs_writes_bytes_total",
        "Bytes written to a block device.",
        |device| device.written_bytes,
    );
}

/// Converts a device number such as `8:0` to a path such as `/dev/sda`. Returns the number if the device is unknown.
fn device_path(number: &str) -> String {
    let device = std::fs::read_link(format!("/sys/dev/block/{number}")).unwrap_or_default();
    device.file_name().map_or_else(
        || number.to_owned(),
        |name| format!("/dev/{}", name.display()),
    )
}
