//! The configuration of a replica, and the openraft configuration that is derived from it.

use std::path::PathBuf;
use std::sync::Arc;

use openraft::{Config, SnapshotPolicy};

use crate::elections::leader_lease::openraft_lease_ms;
use crate::storage::disk_space::FreeSpace;
use crate::storage::engine::Engine;
use crate::transport::dial::{Dial, NoDial};
use crate::types::error::OpenError;
use crate::types::timing::Timing;

/// Where the replica keeps its data.
pub enum Storage {
    /// RocksDB in this directory, which is created if it does not exist.
    Directory(PathBuf),
    /// A storage engine that the caller supplies, such as the simulated disk of the cluster simulator.
    Engine(Arc<dyn Engine>),
}

/// The arguments of [`Replica::open`](crate::Replica::open).
pub struct ReplicaConfig {
    /// The server ID. An ID must never be reused with a different disk, or after the disk has been wiped.
    pub id: u64,
    /// The location of the store.
    pub storage: Storage,
    /// The dialer for connections to the other servers.
    pub dial: Arc<dyn Dial>,
    /// The timeouts, intervals and size limits.
    pub timing: Timing,
    /// If set, the free disk space is obtained from this function instead of from the storage engine.
    pub free_space: Option<FreeSpace>,
    /// The ID of the Raft cluster, if known. The replica refuses to open a store, or to add a server, that belongs to
    /// another cluster.
    pub cluster: Option<String>,
    /// True if this server is already a cluster member, in which case an empty store is an error.
    pub member: bool,
}

impl ReplicaConfig {
    /// Returns the configuration of a replica without peers, for a single server or a test.
    pub fn single(id: u64, directory: impl Into<PathBuf>) -> Self {
        ReplicaConfig {
            id,
            storage: Storage::Directory(directory.into()),
            dial: Arc::new(NoDial),
            timing: Timing::default(),
            free_space: None,
            cluster: None,
            member: false,
        }
    }
}

/// Returns the configuration for openraft.
pub fn raft_config(timing: &Timing) -> Result<Config, OpenError> {
    let config = Config {
        cluster_name: "trireme".into(),
        heartbeat_interval: timing.heartbeat_ms,
        election_timeout_min: timing.election_min_ms,
        // Without its election timer, openraft uses this timeout only as the leader lease.
        election_timeout_max: openraft_lease_ms(timing),
        enable_pre_vote: Some(true),
        // `ElectionTimer` starts elections instead of openraft's timer.
        enable_elect: false,
        // A restarted leader waits for its election timer too, instead of campaigning at once without a pre-vote.
        enable_leader_restore: Some(false),
        max_payload_entries: 512,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_entries),
        max_in_snapshot_log_to_keep: timing.keep_entries,
        // Effectively disable the lag threshold, so that a follower is sent a snapshot only when the log entries that
        // it needs have been purged.
        replication_lag_threshold: u64::MAX / 2,
        // Purge entries in batches, because one range deletion is cheaper for the store than many individual deletions.
        purge_batch_size: (timing.snapshot_entries / 4).clamp(1, 256),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|error| OpenError::Config(error.to_string()))
}
