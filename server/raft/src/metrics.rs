//! Process-wide Raft metrics, under etcd's names.

use trireme_metrics::{Encoder, Histogram, Labels, Metric};

pub(crate) static LEADER_CHANGES: Metric = Metric::counter(
    "etcd_server_leader_changes_seen_total",
    "Leader changes that this server has seen.",
);
pub(crate) static FAILED_PROPOSALS: Metric = Metric::counter(
    "etcd_server_proposals_failed_total",
    "Raft proposals that returned an error.",
);
pub(crate) static SENT_BYTES: Metric = Metric::counter(
    "etcd_network_peer_sent_bytes_total",
    "Bytes of Raft messages sent to all peers, without snapshots.",
);
pub(crate) static RECEIVED_BYTES: Metric = Metric::counter(
    "etcd_network_peer_received_bytes_total",
    "Bytes of Raft messages received from all peers, without snapshots.",
);
pub(crate) static SEND_FAILURES: Metric = Metric::counter(
    "etcd_network_peer_sent_failures_total",
    "Failed attempts to connect to the member whose ID is `To`.",
);
pub(crate) static ROUND_TRIP: Histogram = Histogram::latency(
    "etcd_network_peer_round_trip_time_seconds",
    "Round-trip time to the member whose ID is `To`.",
);
pub(crate) static COMMIT_DURATION: Histogram = Histogram::latency(
    "etcd_disk_backend_commit_duration_seconds",
    "Time taken to write a batch to RocksDB, without the sync.",
);

pub(crate) fn peer(id: u64) -> Labels {
    Labels::of("To", &id.to_string())
}

/// Writes all of this crate's metrics to `encoder`.
pub fn encode(encoder: &mut Encoder<'_>) {
    for counter in [&FAILED_PROPOSALS, &SENT_BYTES, &RECEIVED_BYTES] {
        counter.add(&Labels::new(), 0);
    }
    LEADER_CHANGES.encode(encoder);
    FAILED_PROPOSALS.encode(encoder);
    SENT_BYTES.encode(encoder);
    RECEIVED_BYTES.encode(encoder);
    SEND_FAILURES.encode(encoder);
    ROUND_TRIP.encode(encoder);
    COMMIT_DURATION.encode(encoder);
}
