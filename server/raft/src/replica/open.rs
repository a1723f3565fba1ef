//! Opens a replica: builds the components from the bottom up, and starts their background tasks.
//!
//! The arguments of each constructor are all that the component can use, so this module is also the dependency graph of
//! a running replica.

use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use openraft::Raft;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::capacity::full_disks::FullDisks;
use crate::capacity::log_limit::limit_log_size;
use crate::capacity::quota::Quota;
use crate::capacity::reclaim::Reclaimer;
use crate::consensus::apply_waiter::ApplyWaiter;
use crate::consensus::disk_stall::DiskStall;
use crate::consensus::leadership::publish_leadership;
use crate::consensus::node::RaftNode;
use crate::consensus::quorum_health::QuorumHealth;
use crate::consensus::status::StatusReporter;
use crate::elections::disk_health::DiskHealth;
use crate::elections::heartbeat_pause::pause_heartbeats_without_quorum;
use crate::elections::leader_lease::LeaderLease;
use crate::elections::leader_transfer::LeaderTransfer;
use crate::elections::observer::LeaderObserver;
use crate::elections::timeouts::ElectionTimeouts;
use crate::elections::timer::ElectionTimer;
use crate::elections::unreachable_leader::transfer_when_unreachable;
use crate::elections::witness::transfer_when_witness;
use crate::health::monitor::HealthMonitor;
use crate::integrity::consistency::ConsistencyCheck;
use crate::integrity::divergence::UndecidedDivergence;
use crate::integrity::quarantine::Quarantine;
use crate::integrity::slice_hash::SliceHasher;
use crate::membership::changes::MembershipChanges;
use crate::membership::cluster_version::ClusterVersions;
use crate::membership::joint_consensus::complete_joint_consensus;
use crate::reads::linearizable::LinearizableReads;
use crate::reads::term_check::TermCheck;
use crate::replica::Replica;
use crate::replica::config::{ReplicaConfig, Storage, raft_config};
use crate::replica::request_guard::RequestGuard;
use crate::replica::service::RaftService;
use crate::replication::append::AppendHandler;
use crate::replication::network::Network;
use crate::replication::snapshot::receive::SnapshotReceiver;
use crate::replication::snapshot::send::SnapshotSource;
use crate::replication::snapshot::supervisor::SnapshotSupervisor;
use crate::storage::disk_space::DiskMonitor;
use crate::storage::engine::Engine;
use crate::storage::log::LogStore;
use crate::storage::rocks::{Owner, RocksEngine};
use crate::storage::state_machine::StateMachine;
use crate::storage::store_check::check_integrity;
use crate::transport::link::Links;
use crate::types::alarm::Alarms;
use crate::types::error::OpenError;
use crate::types::measurements::Recorder;
use crate::types::status::Leadership;
use crate::writes::admission::Admission;
use crate::writes::commit::Committer;
use crate::writes::forward::ForwardQueue;
use crate::writes::history_limit::HistoryCompactor;
use crate::writes::proposal_queue::ProposalQueue;
use crate::writes::propose::Proposer;

impl Replica {
    /// Opens or creates the store and starts Raft. A new replica is idle until [`initialize`](Self::initialize) is
    /// called or a leader adds this server.
    pub fn open(config: ReplicaConfig) -> BoxFuture<'static, Result<Arc<Replica>, OpenError>> {
        Box::pin(async move {
            let store = Store::open(&config)?;
            start(config, store).await.map(Arc::new)
        })
    }
}

/// The storage of a replica.
struct Store {
    engine: Arc<dyn Engine>,
    log: LogStore,
    machine: StateMachine,
}

impl Store {
    /// Opens or creates the store, and rejects one that is damaged or belongs to another server.
    fn open(config: &ReplicaConfig) -> io::Result<Store> {
        let max_cluster_version = config.timing.release.max_cluster_version();
        let engine: Arc<dyn Engine> = match &config.storage {
            Storage::Directory(directory) => {
                let owner = Owner {
                    server: config.id,
                    cluster: config.cluster.clone(),
                    member: config.member,
                    max_cluster_version,
                };
                Arc::new(RocksEngine::open(directory, &owner)?)
            }
            Storage::Engine(engine) => {
                check_integrity(&**engine)?;
                engine.clone()
            }
        };

        let log = LogStore::open(engine.clone(), config.timing.log_bytes)?;
        let machine = StateMachine::open(engine.clone(), log.clone(), max_cluster_version)?;
        Ok(Store {
            engine,
            log,
            machine,
        })
    }
}

/// Starts Raft on an open store.
async fn start(config: ReplicaConfig, store: Store) -> Result<Replica, OpenError> {
    let ReplicaConfig {
        id,
        dial,
        timing,
        free_space,
        cluster,
        ..
    } = config;
    let tasks = TaskTracker::new();
    let stop = CancellationToken::new();
    let alarms = Arc::new(Alarms::default());
    let measurements = Arc::new(Recorder::default());

    // Storage and transport.
    let Store {
        engine,
        log,
        machine,
    } = store;
    let applied = machine.applied();
    let etcd = machine.etcd();
    let retention = machine.retention();
    let links = Arc::new(Links::new(dial, timing.clone()));
    let round_trips = &links.round_trips;

    // openraft.
    let snapshot_source = SnapshotSource {
        engine: engine.clone(),
        applied: applied.clone(),
        retention: retention.clone(),
        release: timing.release,
    };
    let network = Network::new(links.clone(), snapshot_source, timing.clone());
    let raft_config = Arc::new(raft_config(&timing)?);
    let raft = Raft::new(id, raft_config, network, log.clone(), machine)
        .await
        .map_err(|error| OpenError::Raft(error.to_string()))?;

    // Disk space.
    let free_space = free_space.unwrap_or_else(|| {
        let engine = engine.clone();
        Arc::new(move || engine.free_bytes())
    });
    let space = Arc::new(DiskMonitor::new(free_space.clone()));

    // Consensus.
    let (leadership_sender, leadership) = watch::channel(Leadership::default());
    let (finalization_sender, finalization) = watch::channel(None);
    let node = Arc::new(RaftNode {
        id,
        raft,
        timing: timing.clone(),
        leadership,
        stop: stop.clone(),
    });
    let stall = Arc::new(DiskStall::new(&log.syncs, &alarms));
    let waiter = Arc::new(ApplyWaiter::new(&applied, &space, &stop));
    let quorum = Arc::new(QuorumHealth::new(&node, round_trips, &stall));
    let status = Arc::new(StatusReporter::new(
        &node,
        &applied,
        &space,
        &stall,
        &alarms,
        finalization,
    ));

    // Elections.
    let observer = Arc::new(LeaderObserver::default());
    let timeouts = Arc::new(ElectionTimeouts::new(&timing, round_trips, &log.syncs));
    let lease = Arc::new(LeaderLease::new(&node, &quorum, &observer));
    let transfer = Arc::new(LeaderTransfer::new(&node, &links, &space));
    let election_timer = ElectionTimer::new(
        &node,
        &log,
        round_trips,
        &observer,
        &timeouts,
        &lease,
        &measurements,
    );
    let disk_health = DiskHealth::new(
        &node,
        &log,
        &applied,
        round_trips,
        &stall,
        &observer,
        &transfer,
        &alarms,
        &measurements,
    );

    // Integrity.
    let quarantine = Arc::new(Quarantine::new(
        &node,
        &engine,
        &applied,
        &space,
        &measurements,
    ));
    let divergence = Arc::new(UndecidedDivergence::default());
    let slices = Arc::new(SliceHasher::new(
        &node, &engine, &log, &applied, &etcd, &waiter,
    ));
    let consistency = ConsistencyCheck::new(
        &node,
        &etcd,
        &links,
        &status,
        &slices,
        &quarantine,
        &divergence,
        &alarms,
    );

    // Replication.
    let appends = AppendHandler::new(
        &node,
        &space,
        &log.syncs,
        &links,
        &quorum,
        &observer,
        &quarantine,
    );
    let snapshots = Arc::new(SnapshotReceiver::new(
        &node,
        &engine,
        &log,
        &applied,
        &space,
        &free_space,
        &quarantine,
        &tasks,
    ));
    let snapshot_supervisor = SnapshotSupervisor::new(
        &node,
        &engine,
        &retention,
        &free_space,
        &snapshots,
        &quarantine,
    );

    // Reads.
    let term_check = Arc::new(TermCheck::new(&node, &log, &links, &quarantine));
    let reads = Arc::new(LinearizableReads::new(
        &node,
        &applied,
        &space,
        &links,
        &quorum,
        &waiter,
        &term_check,
        &tasks,
    ));

    // Capacity.
    let quota = Arc::new(Quota::new(
        &engine,
        &etcd,
        &alarms,
        &measurements,
        timing.quota_bytes,
    ));
    let full_disks = Arc::new(FullDisks::new(&node, &space, &links));
    let reclaimer = Reclaimer::new(
        &node, &engine, &log, &applied, &etcd, &retention, &space, &quota, &status,
    );

    // Writes.
    let (proposal_queue, proposal_worker) = ProposalQueue::new();
    let (forward_queue, forward_worker) = ForwardQueue::new();
    let committer = Arc::new(Committer::new(&node, &stall, &lease, proposal_queue));
    let compactor = Arc::new(HistoryCompactor::new(
        &node,
        &engine,
        &applied,
        &space,
        &quota,
        &full_disks,
        &transfer,
        &committer,
    ));
    let admission = Admission::new(
        &node,
        &engine,
        &log,
        &applied,
        &space,
        &waiter,
        &quota,
        &full_disks,
        &transfer,
        &compactor,
    );
    let proposer = Arc::new(Proposer::new(
        &node,
        &applied,
        &links,
        &stall,
        &quorum,
        &waiter,
        &reads,
        &committer,
        admission,
        forward_queue,
    ));

    // Membership.
    let versions = Arc::new(ClusterVersions::new(
        &node,
        &engine,
        &applied,
        &links,
        &waiter,
        &status,
        &reads,
        cluster,
        finalization_sender,
    ));
    let membership = Arc::new(MembershipChanges::new(
        &node, &links, &quorum, &status, &transfer, &versions, &tasks,
    ));

    // Health.
    let health = Arc::new(HealthMonitor::new(
        &node,
        &links,
        &quorum,
        &status,
        &reads,
        &quarantine,
        &divergence,
    ));

    // The order of the tasks is part of the schedule that a simulator seed reproduces.
    tasks.spawn(snapshot_supervisor.run());
    tasks.spawn({
        let stop = stop.clone();
        async move { space.run(stop).await }
    });
    tasks.spawn(publish_leadership(node.clone(), stall, leadership_sender));
    tasks.spawn(proposal_worker.run(node.raft.clone(), applied.subscribe(), stop.clone()));
    tasks.spawn(forward_worker.run(timing.propose(), stop.clone()));
    tasks.spawn(limit_log_size(node.clone(), log));
    tasks.spawn(quota.monitor(stop));
    tasks.spawn(compactor.run());
    tasks.spawn(reclaimer.run());
    tasks.spawn(quarantine.clone().stop_when_damaged());
    tasks.spawn(health.clone().run());
    tasks.spawn(consistency.run());
    tasks.spawn(versions.clone().run_finalizer());
    tasks.spawn(complete_joint_consensus(node.clone()));
    tasks.spawn(transfer.clone().transfer_when_disk_full());
    tasks.spawn(election_timer.run());
    tasks.spawn(pause_heartbeats_without_quorum(
        node.clone(),
        links.clone(),
        timeouts,
    ));
    tasks.spawn(disk_health.run());
    tasks.spawn(transfer_when_witness(node.clone(), transfer.clone()));
    tasks.spawn(transfer_when_unreachable(node.clone(), links, transfer));

    let service = Arc::new(RaftService {
        guard: RequestGuard::new(&node, &quarantine),
        status: status.clone(),
        lease,
        quarantine: quarantine.clone(),
        divergence,
        slices,
        appends,
        snapshots,
        term_check,
        reads: reads.clone(),
        proposer: proposer.clone(),
        versions: versions.clone(),
        membership: membership.clone(),
        details: OnceLock::new(),
        query_handler: OnceLock::new(),
    });
    Ok(Replica {
        node,
        engine,
        applied,
        etcd,
        measurements,
        quorum,
        status,
        quarantine,
        reads,
        proposer,
        versions,
        membership,
        health,
        service,
        encryption: OnceLock::new(),
        tasks,
    })
}
