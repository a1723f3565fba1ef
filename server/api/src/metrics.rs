//! API server metrics in the Prometheus text format, using kube-apiserver's names where they exist.

mod replica;
mod requests;

use std::fmt::Write as _;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use sha2::{Digest, Sha256};
use trireme_metrics::{Encoder, Labels, MetricType};
use trireme_raft::Replica;

pub(crate) use requests::{RequestMetrics, ResourceLabels};

/// A function that writes metrics of the program that embeds the API server.
type ExtraMetrics = Box<dyn Fn(&mut Encoder<'_>) + Send + Sync>;

#[derive(Default)]
pub(crate) struct Metrics {
    pub extra: OnceLock<ExtraMetrics>,
    pub requests: RequestMetrics,
    connections: Arc<AtomicI64>,
    watchers: Arc<AtomicI64>,
    watch_events: AtomicU64,
    listed_objects: AtomicU64,
}

/// A guard that increments a gauge when it is created and decrements the gauge when it is dropped.
pub(crate) struct GaugeGuard(Arc<AtomicI64>);

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn gauge(count: &Arc<AtomicI64>) -> GaugeGuard {
    count.fetch_add(1, Ordering::Relaxed);
    GaugeGuard(count.clone())
}

/// Returns the label value with which kube-apiserver's metrics identify `data` without revealing it.
pub(crate) fn hash_label(data: impl AsRef<[u8]>) -> String {
    let mut hash = String::from("sha256:");
    for byte in Sha256::digest(data) {
        // Writing to a string cannot fail.
        let _ = write!(hash, "{byte:02x}");
    }
    hash
}

impl Metrics {
    pub fn connection(&self) -> GaugeGuard {
        gauge(&self.connections)
    }

    pub fn watcher(&self) -> GaugeGuard {
        gauge(&self.watchers)
    }

    pub fn count_watch_events(&self, count: usize) {
        self.watch_events.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub fn count_listed_objects(&self, count: usize) {
        self.listed_objects
            .fetch_add(count as u64, Ordering::Relaxed);
    }

    pub fn render(&self, replica: &Replica) -> String {
        let mut out = String::new();
        self.write(&mut Encoder::new(&mut out), replica);
        out
    }

    fn write(&self, encoder: &mut Encoder<'_>, replica: &Replica) {
        let status = replica.status();
        replica::write(encoder, replica, &status);
        if let Some(write_extra) = self.extra.get() {
            write_extra(encoder);
        }

        for (name, help, kind, value) in [
            (
                "trireme_watch_evaluated_events_total",
                "Events that watches have tested against their selectors.",
                MetricType::Counter,
                self.watch_events.load(Ordering::Relaxed),
            ),
            (
                "trireme_list_evaluated_objects_total",
                "Objects that lists have tested against their selectors.",
                MetricType::Counter,
                self.listed_objects.load(Ordering::Relaxed),
            ),
            (
                "trireme_raft_term",
                "Current Raft term of this server.",
                MetricType::Gauge,
                status.term,
            ),
            (
                "trireme_raft_applied_index",
                "Index of the last Raft log entry applied on this server.",
                MetricType::Counter,
                status.applied_index,
            ),
            (
                "trireme_raft_last_log_index",
                "Index of the last Raft log entry stored on this server.",
                MetricType::Counter,
                status.last_log_index,
            ),
            (
                "trireme_store_revision",
                "Latest store revision applied on this server.",
                MetricType::Counter,
                status.revision,
            ),
            (
                "trireme_store_compacted_revision",
                "Oldest store revision that can still be read.",
                MetricType::Counter,
                replica.compacted(),
            ),
            (
                "trireme_raft_is_leader",
                "1 if this server is the Raft leader, otherwise 0.",
                MetricType::Gauge,
                u64::from(status.leader == Some(status.id)),
            ),
            (
                "trireme_raft_has_leader",
                "1 if this server knows a Raft leader, otherwise 0.",
                MetricType::Gauge,
                u64::from(status.leader.is_some()),
            ),
            (
                "etcd_server_has_leader",
                "The same as `trireme_raft_has_leader`.",
                MetricType::Gauge,
                u64::from(status.leader.is_some()),
            ),
            (
                "etcd_server_is_leader",
                "The same as `trireme_raft_is_leader`.",
                MetricType::Gauge,
                u64::from(status.leader == Some(status.id)),
            ),
            (
                "trireme_raft_voters",
                "Number of voting Raft members.",
                MetricType::Gauge,
                status.voters.len() as u64,
            ),
            (
                "trireme_raft_responding_witnesses",
                "On the leader, the number of voting witnesses that respond to it and keep up with its log; otherwise 0.",
                MetricType::Gauge,
                status.responding_witnesses(replica.overdue_index()) as u64,
            ),
            (
                "trireme_disk_full",
                "1 while writes are rejected because disk space is low, otherwise 0.",
                MetricType::Gauge,
                u64::from(status.disk_full),
            ),
        ] {
            encoder
                .family(name, kind, help)
                .sample(&Labels::new(), value);
        }

        for (name, help, value) in [
            (
                "trireme_api_connections",
                "Number of open client connections.",
                &self.connections,
            ),
            (
                "apiserver_longrunning_requests",
                "Number of open watches.",
                &self.watchers,
            ),
        ] {
            let value = value.load(Ordering::Relaxed);
            encoder
                .family(name, MetricType::Gauge, help)
                .sample(&Labels::new(), value);
        }
        self.requests.encode(encoder);
    }
}
