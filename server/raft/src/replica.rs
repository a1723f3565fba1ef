//! The replica: everything put together, and what the rest of a server sees of it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, Raft, ServerState, SnapshotPolicy};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use trireme_proto::raft::raft_server::RaftServer;
use trireme_state::{
    ClusterVersion, Command, RangeError, RangeReply, RangeRequest, Reply, Revision,
};

use crate::applied::Applied;
use crate::dial::{Dial, NoDial};
use crate::disk_space::{DiskMonitor, FreeSpace};
use crate::encryption_at_rest::{Encryption, decrypt_all, decrypt_reply};
use crate::engine::Engine;
use crate::entry::Types;
use crate::error::{MembershipError, OpenError, ProposeError, ReadError};
use crate::forward::ForwardQueue;
use crate::integrity::check_integrity;
use crate::link::Links;
use crate::log::LogStore;
use crate::member::{Finalization, Leadership, Member, ReplicaStatus, Role};
use crate::network::Network;
use crate::proposal_queue::ProposalQueue;
use crate::quorum_health::LeaderContact;
use crate::read_index::ReadIndexBatcher;
use crate::rocks::{Owner, RocksEngine};
use crate::service::RaftService;
use crate::state_machine::{StateMachine, await_callback};
use crate::timing::Timing;
use crate::watch::Watch;

/// Entries that a replica has are applied within this, where its disk is not slow as well as full.
const APPLY_GRACE_PERIOD: Duration = Duration::from_millis(250);

/// Where the replica keeps its data.
pub enum Storage {
    /// RocksDB in this directory, made when absent.
    Directory(PathBuf),
    /// Another engine, as the simulator's.
    Engine(Arc<dyn Engine>),
}

pub struct ReplicaConfig {
    /// Never used again for another or a wiped disk.
    pub id: u64,
    pub storage: Storage,
    pub dial: Arc<dyn Dial>,
    pub timing: Timing,
    /// Asked for free disk space instead of the engine.
    pub free_space: Option<FreeSpace>,
    /// The cluster's name, if it has one: a store or a server of another is refused.
    pub cluster: Option<String>,
    /// The cluster counts on this server: its store cannot be empty.
    pub member: bool,
}

impl ReplicaConfig {
    /// A replica without peers: for a single server, and for tests.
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
    core: Arc<Core>,
    encryption: OnceLock<Arc<dyn Encryption>>,
}

/// Shared with the service and with background tasks.
pub(crate) struct Core {
    pub id: u64,
    pub raft: Raft<Types, StateMachine>,
    pub engine: Arc<dyn Engine>,
    pub applied: Arc<Applied>,
    pub proposals: ProposalQueue,
    pub forward_queue: ForwardQueue,
    pub links: Arc<Links>,
    pub space: Arc<DiskMonitor>,
    pub contact: LeaderContact,
    pub timing: Timing,
    pub read_index_batcher: Arc<ReadIndexBatcher>,
    pub cluster: Option<String>,
    /// Held while a member is added or the level raised.
    pub version_lock: tokio::sync::Mutex<()>,
    /// When the level rises, as far as this replica, the leader, knows.
    pub finalization: watch::Sender<Option<Finalization>>,
    pub leadership: watch::Receiver<Leadership>,
    pub tasks: TaskTracker,
    pub stop: CancellationToken,
}

fn raft_config(timing: &Timing) -> Result<Config, OpenError> {
    let config = Config {
        cluster_name: "trireme".into(),
        heartbeat_interval: timing.heartbeat_ms,
        election_timeout_min: timing.election_min_ms,
        election_timeout_max: timing.election_max_ms,
        enable_pre_vote: Some(true),
        // A leader that restarted must win an election: in its old term it could append a second
        // entry at an index where its unsynced first one is already committed by the others.
        enable_leader_restore: Some(timing.restores_leader()),
        max_payload_entries: 512,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_entries),
        max_in_snapshot_log_to_keep: timing.keep_entries,
        // A follower is sent a snapshot only when the entries it needs are gone.
        replication_lag_threshold: u64::MAX / 2,
        // Deletions in the store come cheaper by the range.
        purge_batch_size: (timing.snapshot_entries / 4).clamp(1, 256),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|error| OpenError::Config(error.to_string()))
}

impl Replica {
    /// Opens or makes the store and starts Raft. A new store does nothing until
    /// [`initialize`](Self::initialize) or until a leader adds this server.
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
            let log = LogStore::open(engine.clone(), timing.log_bytes)?;
            let machine = StateMachine::open(
                engine.clone(),
                log.clone(),
                timing.release.max_cluster_version(),
            )?;
            let applied = machine.applied();
            let links = Arc::new(Links::new(dial, timing.clone()));
            let network = Network::new(links.clone(), applied.clone(), timing.clone());
            let raft_config = Arc::new(raft_config(&timing)?);
            let raft = Raft::new(id, raft_config, network, log.clone(), machine)
                .await
                .map_err(|error| OpenError::Raft(error.to_string()))?;

            let free_space = free_space.unwrap_or_else(|| {
                let engine = engine.clone();
                Arc::new(move || engine.free_bytes())
            });
            let space = Arc::new(DiskMonitor::default());
            space.refresh(&free_space);
            let (sender, leadership) = watch::channel(Leadership::default());
            let (proposal_queue, proposals) = ProposalQueue::new();
            let (forward_queue, forward_worker) = ForwardQueue::new();
            let core = Arc::new(Core {
                id,
                raft,
                engine,
                applied,
                proposals: proposal_queue,
                forward_queue,
                links,
                space,
                contact: LeaderContact::default(),
                timing,
                read_index_batcher: Arc::default(),
                cluster,
                version_lock: tokio::sync::Mutex::default(),
                finalization: watch::Sender::default(),
                leadership,
                tasks: TaskTracker::new(),
                stop: CancellationToken::new(),
            });
            let monitor = core.space.clone();
            let stop = core.stop.clone();
            core.tasks
                .spawn(async move { monitor.run(free_space, stop).await });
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
            core.tasks.spawn(core.clone().run_version_finalizer());
            core.tasks.spawn(core.clone().complete_joint_consensus());
            core.tasks.spawn(core.clone().transfer_when_disk_full());
            Ok(Arc::new(Replica {
                core,
                encryption: OnceLock::new(),
            }))
        })
    }

    /// Lets everything that is written and read here pass through `sealing`: to be said before anything is, and once.
    pub fn set_encryption(&self, encryption: Arc<dyn Encryption>) {
        self.encryption.set(encryption).ok();
    }

    fn encryption(&self) -> Option<&dyn Encryption> {
        self.encryption.get().map(|encryption| &**encryption)
    }

    /// The Raft service for this server's peers, to be mounted on the peer listener.
    pub fn service(&self) -> RaftServer<RaftService> {
        RaftService::server(self.core.clone())
    }

    /// Replicates and applies a command, through the leader wherever that is. When it returns, the
    /// command is also applied here: what is read next from this replica includes it.
    pub fn propose(&self, command: Command) -> BoxFuture<'_, Result<Reply, ProposeError>> {
        let Some(encryption) = self.encryption() else {
            return Box::pin(self.core.propose(command));
        };
        Box::pin(async move {
            let command = match command {
                Command::Txn(txn) if encryption.applies_to(&txn) => {
                    Command::Txn(encryption.encrypt(txn).await?)
                }
                other => other,
            };
            let mut reply = self.core.propose(command).await?;
            decrypt_reply(encryption, &mut reply);
            Ok(reply)
        })
    }

    /// After this, a read from this replica includes everything that was acknowledged anywhere
    /// before the call. Returns the revision that is then readable.
    pub fn read_barrier(&self) -> BoxFuture<'_, Result<Revision, ReadError>> {
        Box::pin(self.core.read_barrier())
    }

    /// Keys as this replica has them, at a revision.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeReply, RangeError> {
        self.range_raw(request).map(|reply| self.decrypted(reply))
    }

    /// The newest of one key, or of all below a `place` that ends with a slash; for what is read far more often than it
    /// changes, which is answered from memory until it does.
    pub fn cached_range(&self, key: &[u8]) -> Result<RangeReply, RangeError> {
        let read = |request: &RangeRequest| self.range_raw(request);
        let reply = self
            .core
            .applied
            .read_cache
            .read(key, self.revision(), read);
        reply.map(|reply| self.decrypted(reply))
    }

    fn decrypted(&self, mut reply: RangeReply) -> RangeReply {
        if let Some(encryption) = self.encryption() {
            decrypt_all(encryption, reply.kvs.iter_mut());
        }
        reply
    }

    /// A [range](Self::range) with the values as they lie in the store.
    pub fn range_raw(&self, request: &RangeRequest) -> Result<RangeReply, RangeError> {
        let mut reply = Err(RangeError::Storage(
            "the storage engine did not provide a view of the state".into(),
        ));
        self.core
            .engine
            .with_state(&mut |view| reply = trireme_state::range(view, request));
        reply
    }

    /// The newest revision applied here.
    pub fn revision(&self) -> Revision {
        self.core.applied.progress().revision
    }

    /// Waits until this replica has applied a revision; false when it has not within the limit.
    pub async fn wait_for_revision(&self, revision: Revision, limit: Duration) -> bool {
        let mut progress = self.core.applied.subscribe();
        let reached = progress.wait_for(|progress| progress.revision >= revision);
        tokio::select! {
            reached = tokio::time::timeout(limit, reached) => matches!(reached, Ok(Ok(_))),
            () = self.core.stop.cancelled() => false,
        }
    }

    /// The oldest revision that can be read.
    pub fn compacted(&self) -> Revision {
        self.core.applied.progress().compacted
    }

    /// Everything that happens to keys from `start` to `end` (empty: the one key) after a
    /// revision, which may also be one that this replica has not reached.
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

    /// A hash over the whole state, and the log index it is the state at.
    pub fn digest(&self) -> Result<(u64, [u8; 32]), RangeError> {
        loop {
            let before = self.core.applied.progress();
            let mut digest = Err(RangeError::Storage(
                "the storage engine did not provide a view of the state".into(),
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

    /// Lends the whole state as it is now, unchanging.
    pub fn with_state(&self, read: &mut dyn FnMut(&dyn trireme_state::View)) {
        self.core.engine.with_state(read);
    }

    pub fn id(&self) -> u64 {
        self.core.id
    }

    pub fn status(&self) -> ReplicaStatus {
        self.core.status()
    }

    /// What all members have agreed to understand, as far as this replica has applied.
    pub fn cluster_version(&self) -> ClusterVersion {
        self.core.cluster_version()
    }

    /// Lets a new cluster, of this server alone and with nothing stored, begin at the greatest level that it knows: there
    /// is no release to go back to. False where it has to be tried again.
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

    /// What the membership says about a server.
    pub fn member(&self, id: u64) -> Option<Member> {
        self.core.member(id)
    }

    /// Whether this store has ever been part of a cluster.
    pub fn is_initialized(&self) -> BoxFuture<'_, Result<bool, OpenError>> {
        Box::pin(async move {
            self.core
                .raft
                .is_initialized()
                .await
                .map_err(|error| OpenError::Raft(error.to_string()))
        })
    }

    /// Makes the cluster out of these members, once, on a new store.
    pub fn initialize(
        &self,
        members: BTreeMap<u64, Member>,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.core.initialize(members))
    }

    /// Adds a learner, which receives the log but does not vote. The server
    /// must be new: its id never used, its store empty. A member that is one already gets its new address.
    pub fn add_learner(
        &self,
        id: u64,
        member: Member,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.core.add_learner(id, member))
    }

    /// Waits until a learner has caught up, then makes it a voter.
    pub fn promote(&self, id: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.core.promote(id))
    }

    /// Removes a member permanently. Fails if the remaining voters would have no quorum.
    pub fn remove(&self, id: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.core.remove(id))
    }

    /// Whether this server has been without a leader, or led without a quorum, for longer than a proposal waits.
    pub fn has_lost_quorum(&self) -> bool {
        self.core.has_lost_quorum()
    }

    /// Hands leadership to a voter, and waits until it has it.
    pub fn transfer_leader(&self, to: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.core.transfer_leader(to))
    }

    /// Makes a snapshot now, as happens by itself every so many entries.
    pub fn snapshot_now(&self) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let stopped =
                |error: openraft::errors::Fatal<Types>| MembershipError::Stopped(error.to_string());
            self.core.raft.trigger().snapshot().await.map_err(stopped)
        })
    }

    /// Resolves when the replica can no longer work, with the reason: its storage has failed.
    pub fn failed(&self) -> BoxFuture<'_, String> {
        Box::pin(async move {
            // The metrics that hold the reason change with every heartbeat; these seldom do, and end
            // with Raft.
            let mut server_metrics = self.core.raft.server_metrics();
            while server_metrics.changed().await.is_ok() {
                server_metrics.borrow_and_update();
            }
            match &self.core.raft.metrics().borrow_watched().running_state {
                Err(fatal) => fatal.to_string(),
                Ok(()) => "stopped".into(),
            }
        })
    }

    /// Stops Raft and all tasks. What was acknowledged is on disk; watches end.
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
    pub fn member(&self, id: u64) -> Option<Member> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics
            .membership_config
            .membership()
            .get_node(&id)
            .cloned()
    }

    /// Waits until the entry at `index` is applied here; false after `deadline`, or when it will not come.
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

    /// Ends when this replica takes no more entries, and has had the time to apply those that it has.
    async fn stalled_on_full_disk(&self) {
        loop {
            self.space.wait_until_critical().await;
            tokio::time::sleep(APPLY_GRACE_PERIOD).await;
            if self.space.critical() {
                return;
            }
        }
    }

    pub fn status(&self) -> ReplicaStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let progress = self.applied.progress();
        let membership = metrics.membership_config.membership();
        let index = |id: &Option<crate::entry::LogId>| id.map_or(0, |id| id.index);
        let matched = metrics.replication.iter().flatten();
        ReplicaStatus {
            id: self.id,
            role: role(metrics.state),
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: progress.index,
            snapshot_index: index(&metrics.snapshot),
            purged_index: index(&metrics.purged),
            revision: progress.revision,
            compacted: progress.compacted,
            members: membership
                .nodes()
                .map(|(id, member)| (*id, member.clone()))
                .collect(),
            voters: membership.voter_ids().collect(),
            in_joint_consensus: membership.get_joint_config().len() > 1,
            learners: membership.learner_ids().collect(),
            watchers: self.applied.watchers(),
            disk_full: self.space.low(),
            cluster_version: progress.cluster_version,
            max_cluster_version: self.timing.release.max_cluster_version(),
            finalization: self
                .finalization
                .borrow()
                .filter(|rise| rise.version > progress.cluster_version),
            unresponsive: self.unresponsive_peers(metrics.heartbeat.iter().flatten()),
            matched: matched.map(|(id, matched)| (*id, index(matched))).collect(),
        }
    }

    /// Makes snapshots and purges by the bytes of log, as openraft does by entries.
    async fn limit_log_size(self: Arc<Self>, log: LogStore) {
        let mut snapshotted = 0;
        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                () = log.grown() => {}
            }
            let (appended, excess) = log.size_and_purge_index();
            // A truncation takes bytes away.
            snapshotted = snapshotted.min(appended);
            if appended - snapshotted >= self.timing.log_bytes / 2 {
                snapshotted = appended;
                if self.raft.trigger().snapshot().await.is_err() {
                    return;
                }
            }
            // Only what a snapshot has is purged; what it has not yet is, after some more growth.
            if let Some(index) = excess
                && self.raft.trigger().purge_log(index).await.is_err()
            {
                return;
            }
        }
    }

    async fn publish_leadership(self: Arc<Self>, sender: watch::Sender<Leadership>) {
        let mut metrics = self.raft.server_metrics();
        loop {
            let now = {
                let metrics = metrics.borrow_and_update();
                Leadership {
                    leader: metrics.current_leader,
                    term: metrics.vote.leader_id.term,
                    is_leader: metrics.state == ServerState::Leader,
                }
            };
            sender.send_if_modified(|published| {
                let changed = *published != now;
                *published = now;
                changed
            });
            tokio::select! {
                () = self.stop.cancelled() => break,
                changed = metrics.changed() => if changed.is_err() { break },
            }
        }
    }
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    }
}
