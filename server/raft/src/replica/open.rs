//! Opens a replica: builds its parts from the bottom up, and starts their background tasks.
//!
//! The arguments of each step in [`start`] are all that the part can use, so that function is also the dependency graph
//! of a running replica.

mod parts;
mod store;
mod tasks;

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use self::parts::{
    Capacity, Consensus, Elections, Integrity, Membership, Parts, Reads, Replication, Writes,
    health_monitor, start_raft,
};
use self::store::{Disk, Store};
use self::tasks::{Workers, spawn_tasks};
use crate::replica::Replica;
use crate::replica::config::ReplicaConfig;
use crate::replica::request_guard::RequestGuard;
use crate::replica::service::RaftService;
use crate::transport::link::Links;
use crate::types::error::OpenError;
use crate::types::status::Leadership;

impl Replica {
    /// Opens or creates the store and starts Raft. A new replica is idle until [`initialize`](Self::initialize) is
    /// called or a leader adds this server.
    pub fn open(config: ReplicaConfig) -> BoxFuture<'static, Result<Arc<Replica>, OpenError>> {
        Box::pin(async move { start(config).await.map(Arc::new) })
    }
}

async fn start(config: ReplicaConfig) -> Result<Replica, OpenError> {
    let (store, machine) = Store::open(&config)?;
    let tasks = TaskTracker::new();
    let links = Arc::new(Links::new(config.dial, config.timing.clone()));
    let (leadership_sender, leadership) = watch::channel(Leadership::default());
    let (finalization_sender, finalization) = watch::channel(None);
    let (pause_sender, heartbeats_paused) = watch::channel(false);
    let node = start_raft(
        config.id,
        config.timing,
        &store,
        machine,
        &links,
        leadership,
        heartbeats_paused,
    )
    .await?;
    let disk = Disk::new(&store.engine, config.free_space);

    let consensus = Consensus::new(node, &store, &disk, &links, finalization);
    let (elections, election_timer, disk_health) =
        Elections::new(&store, &disk, &links, &consensus);
    let (integrity, consistency) = Integrity::new(&store, &disk, &links, &consensus);
    let (replication, snapshot_supervisor) = Replication::new(
        &store, &disk, &links, &consensus, &elections, &integrity, &tasks,
    );
    let reads = Reads::new(&store, &disk, &links, &consensus, &integrity, &tasks);
    let (capacity, reclaimer) = Capacity::new(&store, &disk, &links, &consensus);
    let (writes, proposal_worker, forward_worker) = Writes::new(
        &store, &disk, &links, &consensus, &elections, &reads, &capacity,
    );
    let membership = Membership::new(
        &store,
        &links,
        &consensus,
        &elections,
        &reads,
        config.cluster,
        finalization_sender,
        &tasks,
    );
    let health = health_monitor(&links, &consensus, &integrity, &reads);

    let parts = Parts {
        store,
        disk,
        links,
        consensus,
        elections,
        integrity,
        replication,
        reads,
        capacity,
        writes,
        membership,
        health,
    };
    let workers = Workers {
        leadership_sender,
        pause_sender,
        election_timer,
        disk_health,
        consistency,
        snapshot_supervisor,
        reclaimer,
        proposal_worker,
        forward_worker,
    };
    spawn_tasks(&tasks, &parts, workers);
    Ok(into_replica(parts, tasks))
}

/// Hands the components that serve peers to the [`RaftService`], and those that serve local calls to the [`Replica`].
fn into_replica(parts: Parts, tasks: TaskTracker) -> Replica {
    let Parts {
        store,
        consensus,
        elections,
        integrity,
        replication,
        reads,
        writes,
        membership,
        health,
        ..
    } = parts;

    let service = Arc::new(RaftService {
        guard: RequestGuard::new(&consensus.node, &integrity.quarantine),
        status: consensus.status.clone(),
        lease: elections.lease,
        quarantine: integrity.quarantine.clone(),
        divergence: integrity.divergence,
        slices: integrity.slices,
        appends: replication.appends,
        snapshots: replication.snapshots,
        term_check: reads.term_check,
        reads: reads.linearizable.clone(),
        proposer: writes.proposer.clone(),
        versions: membership.versions.clone(),
        membership: membership.changes.clone(),
        details: OnceLock::new(),
        query_handler: OnceLock::new(),
    });
    Replica {
        node: consensus.node,
        engine: store.engine,
        applied: store.applied,
        etcd: store.etcd,
        measurements: consensus.measurements,
        quorum: consensus.quorum,
        status: consensus.status,
        quarantine: integrity.quarantine,
        reads: reads.linearizable,
        proposer: writes.proposer,
        versions: membership.versions,
        membership: membership.changes,
        health,
        service,
        encryption: OnceLock::new(),
        tasks,
    }
}
