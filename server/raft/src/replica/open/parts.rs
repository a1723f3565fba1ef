//! Builds the components of each part of a replica.
//!
//! A part keeps the components that are shared. Its constructor also returns those that a background task owns.

use std::sync::Arc;

use openraft::Raft;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::store::{Disk, Store};
use crate::capacity::full_disks::FullDisks;
use crate::capacity::quota::Quota;
use crate::capacity::reclaim::Reclaimer;
use crate::consensus::apply_waiter::ApplyWaiter;
use crate::consensus::disk_stall::DiskStall;
use crate::consensus::node::RaftNode;
use crate::consensus::quorum_health::QuorumHealth;
use crate::consensus::status::StatusReporter;
use crate::elections::disk_health::DiskHealth;
use crate::elections::leader_lease::LeaderLease;
use crate::elections::leader_transfer::LeaderTransfer;
use crate::elections::observer::LeaderObserver;
use crate::elections::timeouts::ElectionTimeouts;
use crate::elections::timer::ElectionTimer;
use crate::health::monitor::HealthMonitor;
use crate::integrity::consistency::ConsistencyCheck;
use crate::integrity::divergence::UndecidedDivergence;
use crate::integrity::quarantine::Quarantine;
use crate::integrity::slice_hash::SliceHasher;
use crate::membership::changes::MembershipChanges;
use crate::membership::cluster_version::ClusterVersions;
use crate::reads::linearizable::LinearizableReads;
use crate::reads::term_check::TermCheck;
use crate::replica::config::raft_config;
use crate::replication::append::AppendHandler;
use crate::replication::network::Network;
use crate::replication::snapshot::receive::SnapshotReceiver;
use crate::replication::snapshot::send::SnapshotSource;
use crate::replication::snapshot::supervisor::SnapshotSupervisor;
use crate::storage::state_machine::StateMachine;
use crate::transport::link::Links;
use crate::types::alarm::Alarms;
use crate::types::error::OpenError;
use crate::types::measurements::Recorder;
use crate::types::status::{Finalization, Leadership};
use crate::types::timing::Timing;
use crate::writes::admission::Admission;
use crate::writes::commit::Committer;
use crate::writes::forward::{ForwardQueue, ForwardWorker};
use crate::writes::history_limit::HistoryCompactor;
use crate::writes::proposal_queue::{ProposalQueue, ProposalWorker};
use crate::writes::propose::Proposer;

/// The parts of a replica, from the bottom up.
pub(super) struct Parts {
    pub store: Store,
    pub disk: Disk,
    pub links: Arc<Links>,
    pub consensus: Consensus,
    pub elections: Elections,
    pub integrity: Integrity,
    pub replication: Replication,
    pub reads: Reads,
    pub capacity: Capacity,
    pub writes: Writes,
    pub membership: Membership,
    pub health: Arc<HealthMonitor>,
}

/// Starts openraft on the store and the links to the peers.
pub(super) async fn start_raft(
    id: u64,
    timing: Timing,
    store: &Store,
    machine: StateMachine,
    links: &Arc<Links>,
    leadership: watch::Receiver<Leadership>,
    heartbeats_paused: watch::Receiver<bool>,
) -> Result<Arc<RaftNode>, OpenError> {
    let snapshot_source = SnapshotSource {
        engine: store.engine.clone(),
        applied: store.applied.clone(),
        retention: store.retention.clone(),
        release: timing.release,
    };
    let network = Network::new(
        links.clone(),
        snapshot_source,
        timing.clone(),
        heartbeats_paused,
    );
    let config = Arc::new(raft_config(&timing)?);
    let raft = Raft::new(id, config, network, store.log.clone(), machine)
        .await
        .map_err(|error| OpenError::Raft(error.to_string()))?;

    Ok(Arc::new(RaftNode {
        id,
        raft,
        timing,
        leadership,
        stop: CancellationToken::new(),
    }))
}

pub(super) struct Consensus {
    pub node: Arc<RaftNode>,
    pub alarms: Arc<Alarms>,
    pub measurements: Arc<Recorder>,
    pub stall: Arc<DiskStall>,
    pub waiter: Arc<ApplyWaiter>,
    pub quorum: Arc<QuorumHealth>,
    pub status: Arc<StatusReporter>,
}

impl Consensus {
    pub fn new(
        node: Arc<RaftNode>,
        store: &Store,
        disk: &Disk,
        links: &Links,
        finalization: watch::Receiver<Option<Finalization>>,
    ) -> Self {
        let alarms = Arc::new(Alarms::default());
        let measurements = Arc::new(Recorder::default());
        let stall = Arc::new(DiskStall::new(&store.log.syncs, &alarms));
        let waiter = Arc::new(ApplyWaiter::new(&store.applied, &disk.space, &node.stop));
        let quorum = Arc::new(QuorumHealth::new(&node, &links.round_trips, &stall));
        let status = Arc::new(StatusReporter::new(
            &node,
            &store.applied,
            &disk.space,
            &stall,
            &alarms,
            finalization,
        ));

        Self {
            node,
            alarms,
            measurements,
            stall,
            waiter,
            quorum,
            status,
        }
    }
}

pub(super) struct Elections {
    pub observer: Arc<LeaderObserver>,
    pub timeouts: Arc<ElectionTimeouts>,
    pub lease: Arc<LeaderLease>,
    pub transfer: Arc<LeaderTransfer>,
}

impl Elections {
    pub fn new(
        store: &Store,
        disk: &Disk,
        links: &Arc<Links>,
        consensus: &Consensus,
    ) -> (Self, ElectionTimer, DiskHealth) {
        let node = &consensus.node;
        let round_trips = &links.round_trips;
        let observer = Arc::new(LeaderObserver::default());
        let timeouts = Arc::new(ElectionTimeouts::new(
            &node.timing,
            round_trips,
            &store.log.syncs,
        ));
        let lease = Arc::new(LeaderLease::new(node, &consensus.quorum, &observer));
        let transfer = Arc::new(LeaderTransfer::new(node, links, &disk.space));

        let timer = ElectionTimer::new(
            node,
            &store.log,
            round_trips,
            &observer,
            &timeouts,
            &lease,
            &consensus.measurements,
        );
        let disk_health = DiskHealth::new(
            node,
            &store.log,
            &store.applied,
            round_trips,
            &consensus.stall,
            &observer,
            &transfer,
            &consensus.alarms,
            &consensus.measurements,
        );

        let elections = Self {
            observer,
            timeouts,
            lease,
            transfer,
        };
        (elections, timer, disk_health)
    }
}

pub(super) struct Integrity {
    pub quarantine: Arc<Quarantine>,
    pub divergence: Arc<UndecidedDivergence>,
    pub slices: Arc<SliceHasher>,
}

impl Integrity {
    pub fn new(
        store: &Store,
        disk: &Disk,
        links: &Arc<Links>,
        consensus: &Consensus,
    ) -> (Self, ConsistencyCheck) {
        let node = &consensus.node;
        let quarantine = Arc::new(Quarantine::new(
            node,
            &store.engine,
            &store.applied,
            &disk.space,
            &consensus.measurements,
        ));
        let divergence = Arc::new(UndecidedDivergence::default());
        let slices = Arc::new(SliceHasher::new(
            node,
            &store.engine,
            &store.log,
            &store.applied,
            &store.etcd,
            &consensus.waiter,
        ));
        let consistency = ConsistencyCheck::new(
            node,
            &store.etcd,
            links,
            &consensus.status,
            &slices,
            &quarantine,
            &divergence,
            &consensus.alarms,
        );

        let integrity = Self {
            quarantine,
            divergence,
            slices,
        };
        (integrity, consistency)
    }
}

pub(super) struct Replication {
    pub appends: AppendHandler,
    pub snapshots: Arc<SnapshotReceiver>,
}

impl Replication {
    pub fn new(
        store: &Store,
        disk: &Disk,
        links: &Arc<Links>,
        consensus: &Consensus,
        elections: &Elections,
        integrity: &Integrity,
        tasks: &TaskTracker,
    ) -> (Self, SnapshotSupervisor) {
        let node = &consensus.node;
        let quarantine = &integrity.quarantine;
        let appends = AppendHandler::new(
            node,
            &disk.space,
            &store.log.syncs,
            links,
            &consensus.quorum,
            &elections.observer,
            quarantine,
        );
        let snapshots = Arc::new(SnapshotReceiver::new(
            node,
            &store.engine,
            &store.log,
            &store.applied,
            &disk.space,
            &disk.free_space,
            quarantine,
            tasks,
        ));
        let supervisor = SnapshotSupervisor::new(
            node,
            &store.engine,
            &store.retention,
            &disk.free_space,
            &snapshots,
            quarantine,
        );

        (Self { appends, snapshots }, supervisor)
    }
}

pub(super) struct Reads {
    pub term_check: Arc<TermCheck>,
    pub linearizable: Arc<LinearizableReads>,
}

impl Reads {
    pub fn new(
        store: &Store,
        disk: &Disk,
        links: &Arc<Links>,
        consensus: &Consensus,
        integrity: &Integrity,
        tasks: &TaskTracker,
    ) -> Self {
        let node = &consensus.node;
        let term_check = Arc::new(TermCheck::new(
            node,
            &store.log,
            links,
            &integrity.quarantine,
        ));
        let linearizable = Arc::new(LinearizableReads::new(
            node,
            &store.applied,
            &disk.space,
            links,
            &consensus.quorum,
            &consensus.waiter,
            &term_check,
            tasks,
        ));

        Self {
            term_check,
            linearizable,
        }
    }
}

pub(super) struct Capacity {
    pub quota: Arc<Quota>,
    pub full_disks: Arc<FullDisks>,
}

impl Capacity {
    pub fn new(
        store: &Store,
        disk: &Disk,
        links: &Arc<Links>,
        consensus: &Consensus,
    ) -> (Self, Reclaimer) {
        let node = &consensus.node;
        let quota = Arc::new(Quota::new(
            &store.engine,
            &store.etcd,
            &consensus.alarms,
            &consensus.measurements,
            node.timing.quota_bytes,
        ));
        let full_disks = Arc::new(FullDisks::new(node, &disk.space, links));
        let reclaimer = Reclaimer::new(
            node,
            &store.engine,
            &store.log,
            &store.applied,
            &store.etcd,
            &store.retention,
            &disk.space,
            &quota,
            &consensus.status,
        );

        (Self { quota, full_disks }, reclaimer)
    }
}

pub(super) struct Writes {
    pub compactor: Arc<HistoryCompactor>,
    pub proposer: Arc<Proposer>,
}

impl Writes {
    pub fn new(
        store: &Store,
        disk: &Disk,
        links: &Arc<Links>,
        consensus: &Consensus,
        elections: &Elections,
        reads: &Reads,
        capacity: &Capacity,
    ) -> (Self, ProposalWorker, ForwardWorker) {
        let node = &consensus.node;
        let (proposal_queue, proposal_worker) = ProposalQueue::new();
        let (forward_queue, forward_worker) = ForwardQueue::new();
        let committer = Arc::new(Committer::new(
            node,
            &consensus.stall,
            &elections.lease,
            proposal_queue,
        ));

        let compactor = Arc::new(HistoryCompactor::new(
            node,
            &store.engine,
            &store.applied,
            &disk.space,
            &capacity.quota,
            &capacity.full_disks,
            &elections.transfer,
            &committer,
        ));
        let admission = Admission::new(
            node,
            &store.engine,
            &store.log,
            &store.applied,
            &disk.space,
            &consensus.waiter,
            &capacity.quota,
            &capacity.full_disks,
            &elections.transfer,
            &compactor,
        );
        let proposer = Arc::new(Proposer::new(
            node,
            &store.applied,
            links,
            &consensus.stall,
            &consensus.quorum,
            &consensus.waiter,
            &reads.linearizable,
            &committer,
            admission,
            forward_queue,
        ));

        let writes = Self {
            compactor,
            proposer,
        };
        (writes, proposal_worker, forward_worker)
    }
}

pub(super) struct Membership {
    pub versions: Arc<ClusterVersions>,
    pub changes: Arc<MembershipChanges>,
}

impl Membership {
    pub fn new(
        store: &Store,
        links: &Arc<Links>,
        consensus: &Consensus,
        elections: &Elections,
        reads: &Reads,
        cluster: Option<String>,
        finalization: watch::Sender<Option<Finalization>>,
        tasks: &TaskTracker,
    ) -> Self {
        let node = &consensus.node;
        let versions = Arc::new(ClusterVersions::new(
            node,
            &store.engine,
            &store.applied,
            links,
            &consensus.waiter,
            &consensus.status,
            &reads.linearizable,
            cluster,
            finalization,
        ));
        let changes = Arc::new(MembershipChanges::new(
            node,
            links,
            &consensus.quorum,
            &consensus.status,
            &elections.transfer,
            &versions,
            tasks,
        ));

        Self { versions, changes }
    }
}

pub(super) fn health_monitor(
    links: &Arc<Links>,
    consensus: &Consensus,
    integrity: &Integrity,
    reads: &Reads,
) -> Arc<HealthMonitor> {
    Arc::new(HealthMonitor::new(
        &consensus.node,
        links,
        &consensus.quorum,
        &consensus.status,
        &reads.linearizable,
        &integrity.quarantine,
        &integrity.divergence,
    ))
}
