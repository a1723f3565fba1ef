//! The `/metrics` endpoint, with etcd's metric names. Sizes and revisions are those of the etcd key space.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use tokio::time::{Instant, timeout};
use trireme_http_codec::{Body, Response};
use trireme_metrics::MetricType::{Gauge, Histogram};
use trireme_metrics::{Encoder, Labels};
use trireme_raft::SYNC_BUCKETS_MS;
use trireme_sync::lock;

use crate::body::http_response;
use crate::maintenance::ETCD_VERSION;
use crate::read;
use crate::server::{KeyCount, Server};

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Counting the keys scans them. A count is reused for this multiple of its duration, so it takes at most 1% of a CPU.
const KEY_COUNT_REUSE_FACTOR: u32 = 100;
/// A scrape reports the previous count if the disk or the blocking threads are slow.
const KEY_COUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns all metrics in Prometheus' text format.
pub async fn respond(server: &Arc<Server>) -> Response {
    timeout(KEY_COUNT_TIMEOUT, update_key_count(server))
        .await
        .ok();

    let mut text = process_metrics();
    let encoder = &mut Encoder::new(&mut text);
    encode_member(server, encoder);
    encode_key_space(server, encoder);
    encode_disk(server, encoder);
    server.calls.encode(encoder);
    trireme_raft::metrics::encode(encoder);
    http_response(StatusCode::OK, CONTENT_TYPE, Body::text(text))
}

async fn update_key_count(server: &Arc<Server>) {
    let owner = server.clone();
    let update = read::blocking(server, move |store| {
        let started = Instant::now();
        if lock(&owner.key_count).is_none_or(|count| count.valid_until <= started) {
            let keys = store.count_keys()?;
            let valid_until = started + started.elapsed() * KEY_COUNT_REUSE_FACTOR;
            *lock(&owner.key_count) = Some(KeyCount { keys, valid_until });
        }
        Ok(())
    });
    if let Err(error) = update.await {
        tracing::debug!(%error, "failed to count the etcd keys");
    }
}

/// Returns the metrics of the process, without the version of Kubernetes, which alerts compare across all targets.
fn process_metrics() -> String {
    let mut text = String::new();
    trireme_metrics::process::encode(&mut Encoder::new(&mut text), "", |path| {
        std::fs::read_to_string(path).ok()
    });
    text.split_inclusive('\n')
        .filter(|line| !line.contains("kubernetes_build_info"))
        .collect()
}

fn encode_member(server: &Server, encoder: &mut Encoder<'_>) {
    let raft = server.replica.status();
    let (minor_version, _) = ETCD_VERSION.rsplit_once('.').unwrap_or_default();
    let id = format!("{:x}", raft.id);
    for (name, label, value) in [
        ("etcd_server_version", "server_version", ETCD_VERSION),
        ("etcd_cluster_version", "cluster_version", minor_version),
        ("etcd_server_id", "server_id", id.as_str()),
    ] {
        encoder
            .family(name, Gauge, "Always 1. The label has the value.")
            .sample(&Labels::of(label, value), 1);
    }

    let mut gauge = |name, help, value: u64| {
        encoder
            .family(name, Gauge, help)
            .sample(&Labels::new(), value)
    };
    gauge(
        "etcd_server_has_leader",
        "1 if the cluster has a leader.",
        server.has_leader().into(),
    );
    gauge(
        "etcd_server_is_leader",
        "1 if this server is the leader.",
        (raft.leader == Some(raft.id)).into(),
    );
    gauge(
        "etcd_server_is_learner",
        "1 if this server is a learner.",
        raft.learners.contains(&raft.id).into(),
    );
    gauge(
        "etcd_server_proposals_pending",
        "Writes of this server's etcd clients that are in the log.",
        server.writes.in_flight() as u64,
    );
    for name in [
        "etcd_server_proposals_applied_total",
        "etcd_server_proposals_committed_total",
    ] {
        gauge(
            name,
            "Index of the last applied log entry.",
            raft.applied_index,
        );
    }
}

fn encode_key_space(server: &Server, encoder: &mut Encoder<'_>) {
    let state = server.replica.etcd_state();
    let mut gauge = |name, help, value: u64| {
        encoder
            .family(name, Gauge, help)
            .sample(&Labels::new(), value)
    };
    for name in [
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
    ] {
        gauge(name, "Size that counts against the quota.", state.bytes);
    }
    gauge(
        "etcd_server_quota_backend_bytes",
        "Quota of the etcd keys.",
        server.config.quota_bytes,
    );
    gauge(
        "etcd_debugging_mvcc_current_revision",
        "Latest revision.",
        state.revision as u64,
    );
    gauge(
        "etcd_debugging_mvcc_compact_revision",
        "Oldest readable revision.",
        state.compacted as u64,
    );
    gauge(
        "etcd_debugging_auth_revision",
        "Revision of the users and roles.",
        state.auth_revision,
    );
    gauge(
        "etcd_debugging_mvcc_watcher_total",
        "Watches on this server.",
        server.limits.watch_count() as u64,
    );
    if let Some(count) = *lock(&server.key_count) {
        gauge(
            "etcd_debugging_mvcc_keys_total",
            "Number of keys.",
            count.keys,
        );
    }
}

fn encode_disk(server: &Server, encoder: &mut Encoder<'_>) {
    let measurements = server.replica.measurements();
    let bounds = SYNC_BUCKETS_MS.map(|bound_ms| bound_ms as f64 / 1000.0);
    let help = "Time taken to sync the Raft log to disk.";
    encoder
        .family("etcd_disk_wal_fsync_duration_seconds", Histogram, help)
        .histogram(
            &Labels::new(),
            bounds.into_iter().zip(measurements.sync_counts),
            measurements.sync_total.as_secs_f64(),
            measurements.sync_counts.iter().sum(),
        );
}
