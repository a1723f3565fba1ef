//! The Raft replica: wires the components together and provides the API that the rest of the server uses.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, Raft, SnapshotPolicy};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use trireme_metrics::Labels;
use trireme_proto::raft::raft_server::RaftServer;
use trireme_state::layout::{Record, live_key};
use trireme_state::{
    ClusterVersion, Command, KeyValue, RangeError, RangeReply, RangeRequest, Reply, Revision,
};

use crate::admission::Throttle;
use crate::alarm::Alarms;
use crate::applied::Applied;
use crate::damage::Failure;
use crate::dial::{Dial, NoDial};
use crate::disk_space::{DiskMonitor, FreeSpace};
use crate::election::ElectionTimer;
use crate::encryption_at_rest::{Encryption, decrypt_all, decrypt_reply};
use crate::engine::{Column, Engine};
use crate::entry::Types;
use crate::error::{MembershipError, OpenError, ProposeError, ReadError};
use crate::etcd::{Feed, KeySpace};
use crate::forward::ForwardQueue;
use crate::health::HealthMonitor;
use crate::integrity::check_integrity;
use crate::leader_lease::openraft_lease_ms;
use crate::link::Links;
use crate::log::LogStore;
use crate::measurements::{Measurements, Recorder};
use crate::member::{Finalization, Leadership, Member, ReplicaStatus};
use crate::network::Network;
use crate::proposal_queue::ProposalQueue;
use crate::quorum_health::LeaderContact;
use crate::quota::Quota;
use crate::read_index::ReadIndexBatcher;
use crate::rocks::{Owner, RocksEngine};
use crate::service::RaftService;
use crate::snapshot::receive::SnapshotReceiver;
use crate::snapshot::send::SnapshotSource;
use crate::state_machine::{StateMachine, await_callback};
use crate::timing::Timing;
use crate::watch::Watch;

/// When a replica stops accepting log entries because its disk is full, waiting requests get this long before they
/// fail. In that time the replica can apply the entries that it has already received, unless the disk is also slow.
const APPLY_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Where the replica keeps its data.
pub enum Storage {
    /// RocksDB in this directory, which is created if it does not exist.
    Directory(PathBuf),
    /// A storage engine that the caller supplies, such as the simulated disk of the cluster simulator.
    Engine(Arc<dyn Engine>),
}

pub struct ReplicaConfig {
    /// The server ID. An ID must never be reused with a different disk, or after the disk has been wiped.
    pub id: u64,
    pub storage: Storage,
    pub dial: Arc<dyn Dial>,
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

/// One member's copy of the cluster's state.
pub struct Replica {
    pub(crate) core: Arc<Core>,
    encryption: OnceLock<Arc<dyn Encryption>>,
}

/// Replica state shared with the gRPC service and the background tasks.
pub(crate) struct Core {
    pub id: u64,
    pub raft: Raft<Types, StateMachine>,
    pub engine: Arc<dyn Engine>,
    pub log: LogStore,
    pub applied: Arc<Applied>,
    pub proposals: ProposalQueue,
    pub forward_queue: ForwardQueue,
    pub etcd: Arc<Feed>,
    pub links: Arc<Links>,
    pub snapshots: SnapshotReceiver,
    pub space: Arc<DiskMonitor>,
    pub quota: Quota,
    pub throttle: tokio::sync::Mutex<Throttle>,
    pub contact: LeaderContact,
    pub election: ElectionTimer,
    /// True while this server rejects requests because its disk has stalled and another server is the leader.
    pub disk_blocked: watch::Sender<bool>,
    pub health: HealthMonitor,
    pub timing: Timing,
    pub read_index_batcher: Arc<ReadIndexBatcher>,
    pub cluster: Option<String>,
    /// A lock that the leader holds while it adds a member or raises (finalizes) the cluster version, so that the two
    /// operations never overlap.
    pub version_lock: tokio::sync::Mutex<()>,
    /// The higher cluster version that this replica plans to commit, and when. It is set only while this replica is the
    /// leader.
    pub finalization: watch::Sender<Option<Finalization>>,
    pub leadership: watch::Receiver<Leadership>,
    pub alarms: Arc<Alarms>,
    pub measurements: Arc<Recorder>,
    /// The reason why this replica has been quarantined, if it has.
    pub damage: watch::Sender<Option<String>>,
    /// True while requests that do not name their recipient are rejected.
    pub requires_recipient: AtomicBool,
    pub tasks: TaskTracker,
    pub stop: CancellationToken,
}

fn raft_config(timing: &Timing) -> Result<Config, OpenError> {
    let config = Config {
        cluster_name: "trireme".into(),
        heartbeat_interval: timing.heartbeat_ms,
        election_timeout_min: timing.election_min_ms,
        // Without its election timer, openraft uses this timeout only as the leader lease.
        election_timeout_max: openraft_lease_ms(timing),
        enable_pre_vote: Some(true),
        // `Core::run_election_timer` starts elections instead of openraft's timer.
        enable_elect: false,
        // Disable openraft's leader restore, so that a restarted leader must win a new election. If it resumed its old
        // term after losing unsynced entries, it could append a different entry at an index for which the followers
        // have already committed an entry.
        enable_leader_restore: Some(timing.restores_leader()),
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

impl Replica {
    /// Opens or creates the store and starts Raft. A new replica is idle until [`initialize`](Self::initialize) is
    /// called or a leader adds this server.
    pub fn open(config: ReplicaConfig) -> BoxFuture<'static, Result<Arc<Replica>, OpenError>> {
        Box::pin(async move {
            let ReplicaConfig {
                id,
                storage,
                dial,
                timing,
                free_space,
                cluster,
                member,
            } = config;
            let engine: Arc<dyn Engine> = match storage {
                Storage::Directory(directory) => {
                    let owner = Owner {
                        server: id,
                        cluster: cluster.clone(),
                        member,
                        max_cluster_version: timing.release.max_cluster_version(),
                        accept_data_loss: false,
                    };
                    Arc::new(RocksEngine::open(&directory, &owner)?)
                }
                Storage::Engine(engine) => {
                    check_integrity(&*engine)?;
                    engine
                }
            };
            let alarms = Arc::new(Alarms::default());
            let measurements = Arc::new(Recorder::default());
            let log = LogStore::open(engine.clone(), timing.log_bytes)?;
            let machine = StateMachine::open(
                engine.clone(),
                log.clone(),
                timing.release.max_cluster_version(),
            )?;
            let applied = machine.applied();
            let etcd = machine.etcd.clone();
            let links = Arc::new(Links::new(dial, timing.clone()));
            let retention = machine.retention();
            let snapshots = SnapshotSource {
                engine: engine.clone(),
                applied: applied.clone(),
                retention: retention.clone(),
                release: timing.release,
            };
            let network = Network::new(links.clone(), snapshots, timing.clone());
            let raft_config = Arc::new(raft_config(&timing)?);
            let raft = Raft::new(id, raft_config, network, log.clone(), machine)
                .await
                .map_err(|error| OpenError::Raft(error.to_string()))?;

            let free_space = free_space.unwrap_or_else(|| {
                let engine = engine.clone();
                Arc::new(move || engine.free_bytes())
            });
            let space = Arc::new(DiskMonitor::new(free_space.clone()));
            let (sender, leadership) = watch::channel(Leadership::default());
            let (proposal_queue, proposals) = ProposalQueue::new();
            let (forward_queue, forward_worker) = ForwardQueue::new();
            let core = Arc::new(Core {
                id,
                raft,
                engine,
                log: log.clone(),
                applied,
                proposals: proposal_queue,
                etcd,
                forward_queue,
                links,
                snapshots: SnapshotReceiver::new(free_space.clone()),
                space,
                quota: Quota::default(),
                throttle: tokio::sync::Mutex::default(),
                contact: LeaderContact::default(),
                election: ElectionTimer::default(),
                disk_blocked: watch::Sender::default(),
                health: HealthMonitor::default(),
                timing,
                read_index_batcher: Arc::default(),
                cluster,
                version_lock: tokio::sync::Mutex::default(),
                finalization: watch::Sender::default(),
                leadership,
                alarms,
                measurements,
                damage: watch::Sender::default(),
                requires_recipient: AtomicBool::new(false),
                tasks: TaskTracker::new(),
                stop: CancellationToken::new(),
            });
            core.tasks
                .spawn(core.clone().supervise_snapshots(retention.clone()));
            let monitor = core.space.clone();
            let stop = core.stop.clone();
            core.tasks.spawn(async move { monitor.run(stop).await });
            core.tasks.spawn(core.clone().publish_leadership(sender));
            let proposal_task = proposals.run(
                core.raft.clone(),
                core.applied.subscribe(),
                core.stop.clone(),
            );
            core.tasks.spawn(proposal_task);
            core.tasks
                .spawn(forward_worker.run(core.timing.propose(), core.stop.clone()));
            core.tasks.spawn(core.clone().limit_log_size(log));
            core.tasks.spawn(core.clone().monitor_quota());
            core.tasks.spawn(core.clone().limit_history());
            core.tasks.spawn(core.clone().reclaim_space(retention));
            core.tasks.spawn(core.clone().stop_when_damaged());
            core.tasks.spawn(core.clone().monitor_health());
            core.tasks.spawn(core.clone().compare_replicas());
            core.tasks.spawn(core.clone().run_version_finalizer());
            core.tasks.spawn(core.clone().complete_joint_consensus());
            core.tasks.spawn(core.clone().transfer_when_disk_full());
            core.tasks.spawn(core.clone().run_election_timer());
            core.tasks
                .spawn(core.clone().pause_heartbeats_without_quorum());
            core.tasks.spawn(core.clone().monitor_disk_latency());
            Ok(Arc::new(Replica {
                core,
                encryption: OnceLock::new(),
            }))
        })
    }

    /// Enables encryption at rest for all reads and writes on this replica. Call it once, before the first read or
    /// write.
    pub fn set_encryption(&self, encryption: Arc<dyn Encryption>) {
        self.encryption.set(encryption).ok();
    }

    fn encryption(&self) -> Option<&dyn Encryption> {
        self.encryption.get().map(|encryption| &**encryption)
    }

    /// Returns the Raft gRPC service, to be mounted on the peer listener.
    pub fn service(&self) -> RaftServer<RaftService> {
        RaftService::server(self.core.clone())
    }

    /// Replicates and applies a command, forwarding it to the leader if necessary. On return the command is also
    /// applied locally, so subsequent reads from this replica include it.
    pub fn propose(&self, command: Command) -> BoxFuture<'_, Result<Reply, ProposeError>> {
        let count_failure =
            |_: &ProposeError| crate::metrics::FAILED_PROPOSALS.add(&Labels::new(), 1);
        let Some(encryption) = self.encryption() else {
            return Box::pin(
                async move { self.core.propose(command).await.inspect_err(count_failure) },
            );
        };
        Box::pin(async move {
            let command = match command {
                Command::Txn(txn) if encryption.applies_to(&txn) => {
                    Command::Txn(encryption.encrypt(txn).await?)
                }
                Command::Sequence(txn) if encryption.applies_to(&txn) => {
                    Command::Sequence(encryption.encrypt(txn).await?)
                }
                other => other,
            };
            let mut reply = self
                .core
                .propose(command)
                .await
                .inspect_err(count_failure)?;
            decrypt_reply(encryption, &mut reply);
            Ok(reply)
        })
    }

    /// Waits until this replica has applied every write that was acknowledged by any server before the call
    /// (ReadIndex). Returns the revision that is then readable.
    pub fn read_barrier(&self) -> BoxFuture<'_, Result<Revision, ReadError>> {
        Box::pin(self.core.read_barrier())
    }

    /// Reads a key range at a revision from the local store.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeReply, RangeError> {
        self.range_raw(request).map(|reply| self.decrypted(reply))
    }

    /// Returns the current value of a key, or of all keys under a prefix that ends with a slash. The result is cached
    /// until it changes, so use this for data that is read far more often than written.
    pub fn cached_range(&self, key: &[u8]) -> Result<RangeReply, RangeError> {
        let read = |request: &RangeRequest| self.range_raw(request);
        let reply = self
            .core
            .applied
            .read_cache
            .read(key, self.revision(), read);
        reply.map(|reply| self.decrypted(reply))
    }

    /// Returns the current version of one key. Unlike [`range`](Self::range), it needs no snapshot of the store.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, RangeError> {
        let live = live_key(key);
        let found = self.core.engine.get(Column::State, &live);
        let Some(value) = found.map_err(|error| RangeError::Storage(error.to_string()))? else {
            return Ok(None);
        };
        let mut kv = Record::decode(&live, &value)?.into_key_value(Bytes::copy_from_slice(key));
        if let Some(encryption) = self.encryption() {
            decrypt_all(encryption, std::iter::once(&mut kv));
        }
        Ok(Some(kv))
    }

    fn decrypted(&self, mut reply: RangeReply) -> RangeReply {
        if let Some(encryption) = self.encryption() {
            decrypt_all(encryption, reply.kvs.iter_mut());
        }
        reply
    }

    /// Reads a [range](Self::range) with the values as stored, without decrypting them.
    pub fn range_raw(&self, request: &RangeRequest) -> Result<RangeReply, RangeError> {
        self.core.read_range(KeySpace::Cluster, request)
    }

    /// Returns the latest revision that this replica has applied.
    pub fn revision(&self) -> Revision {
        self.core.applied.progress().revision
    }

    /// Waits until this replica has applied a revision. Returns false on timeout.
    pub async fn wait_for_revision(&self, revision: Revision, limit: Duration) -> bool {
        let mut progress = self.core.applied.subscribe();
        let reached = progress.wait_for(|progress| progress.revision >= revision);
        tokio::select! {
            reached = tokio::time::timeout(limit, reached) => matches!(reached, Ok(Ok(_))),
            () = self.core.stop.cancelled() => false,
        }
    }

    /// Returns the oldest revision that can be read.
    pub fn compacted(&self) -> Revision {
        self.core.applied.progress().compacted
    }

    /// Watches the keys from `start` to `end`, or only `start` if `end` is empty, for events after a revision. The
    /// revision may be one that this replica has not reached yet.
    pub fn watch(&self, start: Bytes, end: Bytes, after: Revision) -> Result<Watch, RangeError> {
        let core = &self.core;
        let progress = Duration::from_millis(core.timing.progress_ms);
        Watch::start(
            core.applied.clone(),
            core.engine.clone(),
            self.encryption.get().cloned(),
            start,
            end,
            after,
            progress,
        )
    }

    /// Returns the watch events of one applied revision for the keys from `start` to `end`.
    pub fn events_at(
        &self,
        start: &[u8],
        end: &[u8],
        revision: Revision,
    ) -> Result<Vec<Arc<trireme_state::Event>>, crate::WatchError> {
        let core = &self.core;
        let encryption = self.encryption.get().map(Arc::as_ref);
        crate::watch::events_at(
            &core.applied,
            &*core.engine,
            encryption,
            (start, end),
            revision,
        )
    }

    /// Returns the applied log index and a hash of the whole state at that index.
    pub fn digest(&self) -> Result<(u64, [u8; 32]), RangeError> {
        loop {
            let before = self.core.applied.progress();
            let mut digest = Err(RangeError::Storage(
                "failed to read the Raft state machine: the storage engine returned no view of it"
                    .into(),
            ));
            self.core.engine.with_state(&mut |view| {
                digest = trireme_state::digest(view).map_err(RangeError::from);
            });
            let digest = digest?;
            if self.core.applied.progress() == before {
                return Ok((before.index, digest));
            }
        }
    }

    /// Calls `read` with a consistent, immutable view of the current state.
    pub fn with_state(&self, read: &mut dyn FnMut(&dyn trireme_state::View)) {
        self.core.engine.with_state(read);
    }

    pub fn id(&self) -> u64 {
        self.core.id
    }

    pub fn status(&self) -> ReplicaStatus {
        self.core.status()
    }

    pub fn measurements(&self) -> Measurements {
        self.core.measurements.lock().clone()
    }

    /// Sets whether requests that do not name their recipient are rejected. A server that is being
    /// [repaired](crate::repair) must enable this before it serves peers, and keep it enabled until its old ID has been
    /// removed. Trireme's first release names no recipient, so it would mistake this server for the old one.
    pub fn require_recipient(&self, is_required: bool) {
        self.core
            .requires_recipient
            .store(is_required, Ordering::Release);
    }

    /// Waits until the members differ from `known`, and returns them. Returns `None` if the replica stops first.
    pub fn members_changed<'a>(
        &'a self,
        known: &'a BTreeMap<u64, Member>,
    ) -> BoxFuture<'a, Option<BTreeMap<u64, Member>>> {
        Box::pin(async move {
            let mut metrics = self.core.raft.server_metrics();
            loop {
                let config = metrics.borrow_and_update().membership_config.clone();
                let members = config.nodes().map(|(id, member)| (*id, member.clone()));
                let members: BTreeMap<u64, Member> = members.collect();
                if members != *known && !members.is_empty() {
                    return Some(members);
                }
                metrics.changed().await.ok()?;
            }
        })
    }

    /// Returns the finalized cluster version, as of the last entry that this replica has applied.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.core.cluster_version()
    }

    /// Sets a new, empty single-server cluster to the highest cluster version that this release supports, without the
    /// usual waiting period for rollbacks. Such a cluster never needs to roll back to an older release. Returns false
    /// if the call must be retried.
    pub fn start_at_max_cluster_version(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.core.start_at_max_cluster_version())
    }

    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.core.leadership.clone()
    }

    /// Waits until this replica knows of a leader.
    pub async fn wait_for_leader(&self, limit: Duration) -> Option<u64> {
        let mut leadership = self.core.leadership.clone();
        let known = leadership.wait_for(|leadership| leadership.leader.is_some());
        tokio::time::timeout(limit, known).await.ok()?.ok()?.leader
    }

    /// Returns the membership record of a server.
    pub fn member(&self, id: u64) -> Option<Member> {
        self.core.member(id)
    }

    /// Returns true if this store has ever been part of a cluster.
    pub fn is_initialized(&self) -> BoxFuture<'_, Result<bool, OpenError>> {
        Box::pin(async move {
            self.core
                .raft
                .is_initialized()
                .await
                .map_err(|error| OpenError::Raft(error.to_string()))
        })
    }

    /// Bootstraps a cluster with these members. Call it once, on a new store.
    pub fn initialize(
        &self,
        members: BTreeMap<u64, Member>,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.core.initialize(members))
    }

    /// Adds a learner, which receives the log but does not vote. A new server must have an unused ID and an empty
    /// store. If the server is already a member, this call updates the server's address.
    pub fn add_learner(
        &self,
        id: u64,
        member: Member,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.core.add_learner(id, member))
    }

    /// Waits until a learner has caught up, then makes it a voter. Members with the same name and peer address are
    /// earlier IDs of the same server, and are removed in the same change.
    pub fn promote(&self, id: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.core.promote(id))
    }

    /// Removes a member permanently. Fails if the remaining voters would have no quorum.
    pub fn remove(&self, id: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.core.remove(id))
    }

    /// Returns true if this server has had no leader, or has been the leader without a quorum, for longer than the
    /// proposal timeout. Also returns true while its disk has stalled and another server is the leader.
    pub fn has_lost_quorum(&self) -> bool {
        self.core.has_lost_quorum()
    }

    /// Transfers leadership to a voter, and waits until that voter is the leader.
    pub fn transfer_leader(&self, to: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.core.transfer_leader(to))
    }

    /// Triggers a snapshot immediately. Snapshots are otherwise taken after a configured number of entries.
    pub fn snapshot_now(&self) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let stopped =
                |error: openraft::errors::Fatal<Types>| MembershipError::Stopped(error.to_string());
            self.core.raft.trigger().snapshot().await.map_err(stopped)
        })
    }

    /// Waits until the replica stops working because its store has failed or is damaged, and returns the reason.
    pub fn failed(&self) -> BoxFuture<'_, Failure> {
        Box::pin(self.core.failed())
    }

    /// Stops Raft and all background tasks, and terminates all watches. Acknowledged writes are already durable.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.core.stop.cancel();
            if let Err(error) = self.core.raft.shutdown().await {
                tracing::warn!(%error, "failed to stop Raft");
            }
            self.core.applied.close();
            self.core.tasks.close();
            self.core.tasks.wait().await;
            let engine = self.core.engine.clone();
            if let Err(error) = await_callback(|done| engine.close(done)).await {
                tracing::warn!(%error, "failed to close the store");
            }
        })
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.core.stop.cancel();
        self.core.applied.close();
    }
}

impl Core {
    /// Reads a key range from the local store, with the values as stored.
    pub fn read_range(
        &self,
        space: KeySpace,
        request: &RangeRequest,
    ) -> Result<RangeReply, RangeError> {
        space.read(&*self.engine, |view| trireme_state::range(view, request))
    }

    pub fn member(&self, id: u64) -> Option<Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .membership()
            .get_node(&id)
            .cloned()
    }

    /// Waits until this replica has applied the entry at `index`. Returns false after `deadline`, on shutdown, or if a
    /// full disk prevents the entry from arriving.
    pub async fn wait_applied(&self, index: u64, deadline: Instant) -> bool {
        if self.applied.progress().index >= index {
            return true;
        }
        let mut progress = self.applied.subscribe();
        let reached = progress.wait_for(|progress| progress.index >= index);
        tokio::select! {
            reached = tokio::time::timeout_at(deadline, reached) => matches!(reached, Ok(Ok(_))),
            () = self.stalled_on_full_disk() => false,
            () = self.stop.cancelled() => false,
        }
    }

    /// Waits until this replica has stopped accepting entries because its disk is full, and has had time to apply the
    /// entries that it had already received.
    async fn stalled_on_full_disk(&self) {
        loop {
            self.space.wait_until_critical().await;
            tokio::time::sleep(APPLY_GRACE_PERIOD).await;
            if self.space.critical() {
                return;
            }
        }
    }

    /// Triggers snapshots and log purges based on the log's size in bytes. openraft's own policy only considers the
    /// number of entries.
    async fn limit_log_size(self: Arc<Self>, log: LogStore) {
        let mut bytes_at_last_snapshot = 0;
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = log.log_grown() => {}
            }
            let (appended, excess) = log.size_and_purge_index();
            // `appended` can decrease when the log is truncated, so keep the subtraction below from underflowing.
            bytes_at_last_snapshot = bytes_at_last_snapshot.min(appended);
            if appended - bytes_at_last_snapshot >= self.timing.log_bytes / 2 {
                bytes_at_last_snapshot = appended;
                if self.raft.trigger().snapshot().await.is_err() {
                    return;
                }
            }
            // openraft purges only entries that a snapshot covers. Any excess entries that remain are purged in a later
            // iteration, after the log has grown further.
            if let Some(index) = excess
                && self.raft.trigger().purge_log(index).await.is_err()
            {
                return;
            }
        }
    }
}
