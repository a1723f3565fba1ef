//! Metrics of the Raft replica's health, disk, network and elections.

use std::collections::BTreeMap;
use std::time::Duration;

use trireme_metrics::MetricType::{Counter, Gauge, Histogram};
use trireme_metrics::{Encoder, Labels};
use trireme_raft::{
    Alarm, Check, ElectionCause, Measurements, Replica, ReplicaStatus, SYNC_BUCKETS_MS,
};

pub(super) fn write(encoder: &mut Encoder<'_>, replica: &Replica, status: &ReplicaStatus) {
    write_health(encoder, replica, status);
    let measurements = replica.measurements();
    write_storage(encoder, &measurements);
    trireme_raft::metrics::encode(encoder);
    write_network(encoder, &measurements, status);
}

fn write_health(encoder: &mut Encoder<'_>, replica: &Replica, status: &ReplicaStatus) {
    let health = replica.health();
    let help = "1 if this server passes all health checks, otherwise 0.";
    encoder
        .family("trireme_server_healthy", Gauge, help)
        .sample(&Labels::new(), u8::from(health.is_healthy()));
    let help = "1 if this server passes the health check named by the label `check`, otherwise 0.";
    let mut family = encoder.family("trireme_server_health_check", Gauge, help);
    for check in Check::ALL {
        let labels = Labels::new().with("check", check.as_str());
        family.sample(&labels, u8::from(health.problem(check).is_none()));
    }
    let help =
        "1 while the alarm named by the label `alarm` is raised on this server, otherwise 0.";
    let mut family = encoder.family("trireme_server_alarm", Gauge, help);
    for alarm in Alarm::ALL {
        let labels = Labels::new().with("alarm", alarm.as_str());
        family.sample(&labels, u8::from(status.alarms.contains(&alarm)));
    }
}

fn write_storage(encoder: &mut Encoder<'_>, measurements: &Measurements) {
    let bounds = SYNC_BUCKETS_MS.map(|bound_ms| bound_ms as f64 / 1000.0);
    let help = "Time taken to sync the Raft log to disk.";
    for name in [
        "trireme_disk_fsync_duration_seconds",
        "etcd_disk_wal_fsync_duration_seconds",
    ] {
        encoder.family(name, Histogram, help).histogram(
            &Labels::new(),
            bounds.into_iter().zip(measurements.sync_counts),
            measurements.sync_total.as_secs_f64(),
            measurements.sync_counts.iter().sum(),
        );
    }

    for (name, kind, help, value) in [
        (
            "trireme_store_size_bytes",
            Gauge,
            "Size of the store that counts towards the quota.",
            measurements.store_bytes,
        ),
        (
            "trireme_store_quota_bytes",
            Gauge,
            "The store quota, or 0 if there is none.",
            measurements.quota_bytes,
        ),
        (
            "etcd_mvcc_db_total_size_in_bytes",
            Gauge,
            "The same as `trireme_store_size_bytes`.",
            measurements.store_bytes,
        ),
        (
            "etcd_server_quota_backend_bytes",
            Gauge,
            "The store quota, or the largest 64-bit integer if there is none.",
            if measurements.quota_bytes == 0 {
                u64::MAX
            } else {
                measurements.quota_bytes
            },
        ),
        (
            "trireme_store_scrubs_total",
            Counter,
            "Number of completed scrubs of this server's store.",
            measurements.scrubs,
        ),
    ] {
        encoder
            .family(name, kind, help)
            .sample(&Labels::new(), value);
    }
}

fn write_network(encoder: &mut Encoder<'_>, measurements: &Measurements, status: &ReplicaStatus) {
    // A server that is being repaired has two IDs, but must have only one series.
    let mut round_trips: BTreeMap<&str, Duration> = BTreeMap::new();
    for (id, member) in status.members.iter().filter(|(id, _)| **id != status.id) {
        let measured = measurements.round_trips.get(id).copied();
        let longest = round_trips.entry(&member.name).or_default();
        *longest = measured.unwrap_or_default().max(*longest);
    }
    let help = "Minimum round-trip time over 1 s to the server named by the label `peer`, or 0 if this server has no recent measurement.";
    let mut family = encoder.family("trireme_raft_peer_round_trip_seconds", Gauge, help);
    for (peer, round_trip) in round_trips {
        family.sample(&Labels::new().with("peer", peer), round_trip.as_secs_f64());
    }
    let help = "Number of elections that this server has won, by `cause`.";
    let mut family = encoder.family("trireme_raft_elections_total", Counter, help);
    for cause in ElectionCause::ALL {
        let count = measurements.elections.get(&cause).copied().unwrap_or(0);
        family.sample(&Labels::new().with("cause", cause.as_str()), count);
    }
}
