//! Starts the background tasks of a replica.

use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use super::parts::Parts;
use crate::capacity::log_limit::limit_log_size;
use crate::capacity::reclaim::Reclaimer;
use crate::consensus::leadership::publish_leadership;
use crate::elections::disk_health::DiskHealth;
use crate::elections::heartbeat_pause::pause_heartbeats_without_quorum;
use crate::elections::timer::ElectionTimer;
use crate::elections::unreachable_leader::transfer_when_unreachable;
use crate::elections::witness::transfer_when_witness;
use crate::integrity::consistency::ConsistencyCheck;
use crate::membership::joint_consensus::complete_joint_consensus;
use crate::replication::snapshot::supervisor::SnapshotSupervisor;
use crate::types::status::Leadership;
use crate::writes::forward::ForwardWorker;
use crate::writes::proposal_queue::ProposalWorker;

/// The values that belong to a single background task.
pub(super) struct Workers {
    pub leadership_sender: watch::Sender<Leadership>,
    pub pause_sender: watch::Sender<bool>,
    pub election_timer: ElectionTimer,
    pub disk_health: DiskHealth,
    pub consistency: ConsistencyCheck,
    pub snapshot_supervisor: SnapshotSupervisor,
    pub reclaimer: Reclaimer,
    pub proposal_worker: ProposalWorker,
    pub forward_worker: ForwardWorker,
}

/// Spawns every background task on `tasks`. Their order is part of the schedule that a simulator seed reproduces.
pub(super) fn spawn_tasks(tasks: &TaskTracker, parts: &Parts, workers: Workers) {
    let node = &parts.consensus.node;
    let stop = &node.stop;
    let links = &parts.links;
    let transfer = &parts.elections.transfer;

    tasks.spawn(workers.snapshot_supervisor.run());
    tasks.spawn({
        let space = parts.disk.space.clone();
        let stop = stop.clone();
        async move { space.run(stop).await }
    });
    let stall = parts.consensus.stall.clone();
    tasks.spawn(publish_leadership(
        node.clone(),
        stall,
        workers.leadership_sender,
    ));

    // Writes and capacity.
    let applied = parts.store.applied.subscribe();
    tasks.spawn(
        workers
            .proposal_worker
            .run(node.raft.clone(), applied, stop.clone()),
    );
    tasks.spawn(
        workers
            .forward_worker
            .run(node.timing.propose(), stop.clone()),
    );
    tasks.spawn(limit_log_size(node.clone(), parts.store.log.clone()));
    tasks.spawn(parts.capacity.quota.clone().monitor(stop.clone()));
    tasks.spawn(parts.writes.compactor.clone().run());
    tasks.spawn(workers.reclaimer.run());

    // Integrity and health.
    tasks.spawn(parts.integrity.quarantine.clone().stop_when_damaged());
    tasks.spawn(parts.health.clone().run());
    tasks.spawn(workers.consistency.run());

    // Membership.
    tasks.spawn(parts.membership.versions.clone().run_finalizer());
    tasks.spawn(complete_joint_consensus(node.clone()));

    // Elections.
    tasks.spawn(transfer.clone().transfer_when_disk_full());
    tasks.spawn(workers.election_timer.run());
    let timeouts = parts.elections.timeouts.clone();
    tasks.spawn(pause_heartbeats_without_quorum(
        node.clone(),
        timeouts,
        workers.pause_sender,
    ));
    tasks.spawn(workers.disk_health.run());
    tasks.spawn(transfer_when_witness(node.clone(), transfer.clone()));
    tasks.spawn(transfer_when_unreachable(
        node.clone(),
        links.clone(),
        transfer.clone(),
    ));
}
