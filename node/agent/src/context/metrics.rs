//! Process-wide metrics of the node's operations, under the names of the kubelet and kube-proxy.

use crate::host::drift::{Repair, Resource};
use std::time::Instant;
use trireme_metrics::{Encoder, Histogram, Labels, Metric};
use trireme_node_lifecycle::eviction::Signal;

static OPERATIONS: Metric = Metric::counter(
    "kubelet_runtime_operations_total",
    "Container runtime operations, by `operation_type`.",
);
static OPERATION_ERRORS: Metric = Metric::counter(
    "kubelet_runtime_operations_errors_total",
    "Container runtime operations that failed.",
);
static OPERATION_DURATION: Histogram = Histogram::latency(
    "kubelet_runtime_operations_duration_seconds",
    "Duration of container runtime operations.",
);
static MOUNT_DURATION: Histogram = Histogram::latency(
    "storage_operation_duration_seconds",
    "Time taken to set up a volume, by `volume_plugin` and `status`.",
);
static MOUNT_ERRORS: Metric = Metric::counter(
    "storage_operation_errors_total",
    "Failures to set up a volume.",
);
static CLIENT_RENEWAL_ERRORS: Metric = Metric::counter(
    "kubelet_certificate_manager_client_expiration_renew_errors",
    "Failures to renew the node's certificate.",
);
static SERVER_RENEWAL_ERRORS: Metric = Metric::counter(
    "kubelet_server_expiration_renew_errors",
    "Failures to renew the node's certificate.",
);
static EVICTIONS: Metric =
    Metric::counter("kubelet_evictions", "Evicted pods, by `eviction_signal`.");
static HOST_REPAIRS: Metric = Metric::counter(
    "trireme_node_host_repairs_total",
    "Resources on the host that were restored after another program had removed or altered them, by `resource`.",
);
pub(crate) static POD_START_DURATION: Histogram = Histogram::latency(
    "kubelet_pod_start_duration_seconds",
    "Time from when the node sees a pod until the pod is running.",
);
pub(crate) static POD_SYNC_DURATION: Histogram = Histogram::latency(
    "kubelet_pod_worker_duration_seconds",
    "Time taken to decide, checkpoint and begin a pod's next actions.",
);
pub(crate) static CGROUP_DURATION: Histogram = Histogram::latency(
    "kubelet_cgroup_manager_duration_seconds",
    "Time taken to create a pod's cgroup and Linux namespaces.",
);
pub(crate) static RULE_SYNC_DURATION: Histogram = Histogram::latency(
    "kubeproxy_sync_proxy_rules_duration_seconds",
    "Time taken to apply Service changes to nftables.",
);
pub(crate) static NETWORK_PROGRAMMING_DURATION: Histogram = Histogram::latency(
    "kubeproxy_network_programming_duration_seconds",
    "Time from a change in a pod's readiness until nftables reflects it.",
);

pub(crate) fn encode(encoder: &mut Encoder<'_>) {
    // An alert on a rate misses the first increase of a series that did not exist before.
    count_renewal_errors(0);
    count_host_repairs(&[]);
    for signal in [
        None,
        Some(Signal::Memory),
        Some(Signal::Disk),
        Some(Signal::Inodes),
        Some(Signal::Processes),
    ] {
        count_evictions(signal, 0);
    }
    OPERATIONS.encode(encoder);
    OPERATION_ERRORS.encode(encoder);
    OPERATION_DURATION.encode(encoder);
    MOUNT_DURATION.encode(encoder);
    MOUNT_ERRORS.encode(encoder);
    CLIENT_RENEWAL_ERRORS.encode(encoder);
    SERVER_RENEWAL_ERRORS.encode(encoder);
    EVICTIONS.encode(encoder);
    HOST_REPAIRS.encode(encoder);
    POD_START_DURATION.encode(encoder);
    POD_SYNC_DURATION.encode(encoder);
    CGROUP_DURATION.encode(encoder);
    RULE_SYNC_DURATION.encode(encoder);
    NETWORK_PROGRAMMING_DURATION.encode(encoder);
}

pub(crate) fn operation(name: &str) -> Labels {
    Labels::of("operation_type", name)
}

/// Runs and records a container runtime operation.
pub(crate) async fn time<T, E>(
    name: &str,
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let start = Instant::now();
    let labels = operation(name);
    let result = call.await;
    OPERATION_DURATION.observe(&labels, start.elapsed().as_secs_f64());
    OPERATIONS.add(&labels, 1);
    OPERATION_ERRORS.add(&labels, result.is_err().into());
    result
}

pub(crate) fn record_mount(plugin: &str, start: Instant, succeeded: bool) {
    let labels = Labels::of("operation_name", "volume_mount").with("volume_plugin", plugin);
    MOUNT_ERRORS.add(&labels, (!succeeded).into());
    let status = if succeeded { "success" } else { "fail-unknown" };
    MOUNT_DURATION.observe(
        &labels.with("status", status),
        start.elapsed().as_secs_f64(),
    );
}

/// `signal` is `None` for pods that exceeded their own storage limit.
pub(crate) fn count_evictions(signal: Option<Signal>, count: i64) {
    let name = match signal {
        None => "ephemeralpodfs.limit",
        Some(Signal::Memory) => "memory.available",
        Some(Signal::Disk) => "nodefs.available",
        Some(Signal::Inodes) => "nodefs.inodesFree",
        Some(Signal::Processes) => "pid.available",
    };
    EVICTIONS.add(&Labels::of("eviction_signal", name), count);
}

pub(crate) fn count_host_repairs(repairs: &[Repair]) {
    for (resource, label) in Resource::LABELS {
        let count = repairs
            .iter()
            .filter(|repair| repair.resource == resource)
            .count();
        HOST_REPAIRS.add(&Labels::of("resource", label), count as i64);
    }
}

/// Counts failures to renew the node's certificate, which is both its client and its serving certificate.
pub fn count_renewal_errors(count: i64) {
    CLIENT_RENEWAL_ERRORS.add(&Labels::new(), count);
    SERVER_RENEWAL_ERRORS.add(&Labels::new(), count);
}
