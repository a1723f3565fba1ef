//! The replica: the API that the rest of the server uses. [`open`] builds the components and starts their tasks, and
//! [`service`] passes the requests of peers to them.

pub mod config;
mod etcd;
mod open;
mod request_guard;
pub mod service;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;
use trireme_metrics::Labels;
use trireme_proto::raft::raft_server::RaftServer;
use trireme_state::layout::{Record, live_key};
use trireme_state::{
    ClusterVersion, Command, Event, KeyValue, RangeError, RangeReply, RangeRequest, Reply,
    Revision, View,
};

use crate::consensus::node::RaftNode;
use crate::consensus::quorum_health::QuorumHealth;
use crate::consensus::status::StatusReporter;
use crate::health::monitor::HealthMonitor;
use crate::health::verdict::{Health, PeerState};
use crate::integrity::quarantine::Quarantine;
use crate::membership::changes::MembershipChanges;
use crate::membership::cluster_version::ClusterVersions;
use crate::protocol::entry::Types;
use crate::protocol::message::ChangeMessage;
use crate::reads::linearizable::LinearizableReads;
use crate::reads::watch::{Watch, events_at};
use crate::replica::service::RaftService;
use crate::storage::applied::Applied;
use crate::storage::encryption_at_rest::{Encryption, decrypt_all, decrypt_reply};
use crate::storage::engine::{Column, Engine, await_callback};
use crate::storage::etcd_feed::EtcdFeed;
use crate::storage::key_space::KeySpace;
use crate::types::damage::Failure;
use crate::types::error::{MembershipError, OpenError, ProposeError, ReadError, WatchError};
use crate::types::measurements::{Measurements, Recorder};
use crate::types::member::Member;
use crate::types::status::{Leadership, ReplicaStatus};
use crate::writes::propose::Proposer;

/// One member's copy of the cluster's state.
pub struct Replica {
    node: Arc<RaftNode>,
    engine: Arc<dyn Engine>,
    applied: Arc<Applied>,
    etcd: Arc<EtcdFeed>,
    measurements: Arc<Recorder>,
    quorum: Arc<QuorumHealth>,
    status: Arc<StatusReporter>,
    quarantine: Arc<Quarantine>,
    reads: Arc<LinearizableReads>,
    proposer: Arc<Proposer>,
    versions: Arc<ClusterVersions>,
    membership: Arc<MembershipChanges>,
    health: Arc<HealthMonitor>,
    service: Arc<RaftService>,
    encryption: OnceLock<Arc<dyn Encryption>>,
    /// All background tasks, which [`shutdown`](Self::shutdown) awaits.
    tasks: TaskTracker,
}

impl Replica {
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
        self.service.clone().server()
    }

    /// Replicates and applies a command, forwarding it to the leader if necessary. On return the command is also
    /// applied locally, so subsequent reads from this replica include it.
    pub fn propose(&self, command: Command) -> BoxFuture<'_, Result<Reply, ProposeError>> {
        let count_failure =
            |_: &ProposeError| crate::metrics::FAILED_PROPOSALS.add(&Labels::new(), 1);
        let Some(encryption) = self.encryption() else {
            return Box::pin(async move {
                self.proposer
                    .propose(command)
                    .await
                    .inspect_err(count_failure)
            });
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
                .proposer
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
        Box::pin(self.reads.barrier(KeySpace::Cluster))
    }

    /// Reads a key range at a revision from the local store.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeReply, RangeError> {
        self.range_raw(request).map(|reply| self.decrypted(reply))
    }

    /// Returns the current value of a key, or of all keys under a prefix that ends with a slash. The result is cached
    /// until it changes, so use this for data that is read far more often than written.
    pub fn cached_range(&self, key: &[u8]) -> Result<RangeReply, RangeError> {
        let read = |request: &RangeRequest| self.range_raw(request);
        let reply = self.applied.read_cache.read(key, self.revision(), read);
        reply.map(|reply| self.decrypted(reply))
    }

    /// Returns the current version of one key. Unlike [`range`](Self::range), it needs no snapshot of the store.
    pub fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, RangeError> {
        let live = live_key(key);
        let found = self.engine.get(Column::State, &live);
        let Some(value) = found.map_err(|error| RangeError::Storage(error.to_string()))? else {
            return Ok(None);
        };
        let mut kv = Record::decode(&live, value)?.into_key_value(Bytes::copy_from_slice(key));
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
        KeySpace::Cluster.range(&*self.engine, request)
    }

    /// Returns true if `keys` certainly have the same content at both revisions. Does not read the store, and therefore
    /// returns false unless the revisions are recent.
    pub fn is_unchanged(&self, keys: &Range<Bytes>, older: Revision, newer: Revision) -> bool {
        self.applied.is_unchanged(keys, older, newer)
    }

    /// Returns the latest revision that this replica has applied.
    pub fn revision(&self) -> Revision {
        self.applied.progress().revision
    }

    /// Waits until this replica has applied a revision. Returns false on timeout.
    pub async fn wait_for_revision(&self, revision: Revision, limit: Duration) -> bool {
        let mut progress = self.applied.subscribe();
        let reached = progress.wait_for(|progress| progress.revision >= revision);
        tokio::select! {
            reached = tokio::time::timeout(limit, reached) => matches!(reached, Ok(Ok(_))),
            () = self.node.stop.cancelled() => false,
        }
    }

    /// Returns the oldest revision that can be read.
    pub fn compacted(&self) -> Revision {
        self.applied.progress().compacted
    }

    /// Watches the keys from `start` to `end`, or only `start` if `end` is empty, for events after a revision. The
    /// revision may be one that this replica has not reached yet.
    pub fn watch(&self, start: Bytes, end: Bytes, after: Revision) -> Result<Watch, RangeError> {
        let progress = Duration::from_millis(self.node.timing.progress_ms);
        Watch::start(
            self.applied.clone(),
            self.engine.clone(),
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
    ) -> Result<Vec<Arc<Event>>, WatchError> {
        let encryption = self.encryption.get().map(Arc::as_ref);
        events_at(
            &self.applied,
            &*self.engine,
            encryption,
            (start, end),
            revision,
        )
    }

    /// Returns the applied log index and a hash of the whole state at that index.
    pub fn digest(&self) -> Result<(u64, [u8; 32]), RangeError> {
        loop {
            let before = self.applied.progress();
            let mut digest = Err(RangeError::Storage(
                "failed to read the Raft state machine: the storage engine returned no view of it"
                    .into(),
            ));
            self.engine.with_state(&mut |view| {
                digest = trireme_state::digest(view).map_err(RangeError::from);
            });
            let digest = digest?;
            if self.applied.progress() == before {
                return Ok((before.index, digest));
            }
        }
    }

    /// Calls `read` with a consistent, immutable view of the current state.
    pub fn with_state(&self, read: &mut dyn FnMut(&dyn View)) {
        self.engine.with_state(read);
    }

    /// Returns this server's ID.
    pub fn id(&self) -> u64 {
        self.node.id
    }

    /// Returns this replica's view of itself and of the cluster.
    pub fn status(&self) -> ReplicaStatus {
        self.status.current()
    }

    /// Returns the measurements of the disk, the network and the elections since the replica started.
    pub fn measurements(&self) -> Measurements {
        self.measurements.current().clone()
    }

    /// Sets whether requests that do not name their recipient are rejected. A server that is being
    /// [repaired](crate::repair) must enable this before it serves peers, and keep it enabled until its old ID has been
    /// removed. Trireme's first release names no recipient, so it would mistake this server for the old one.
    pub fn require_recipient(&self, is_required: bool) {
        self.service.guard.require_recipient(is_required);
    }

    /// Waits until the members differ from `known`, and returns them. Returns `None` if the replica stops first.
    pub fn members_changed<'a>(
        &'a self,
        known: &'a BTreeMap<u64, Member>,
    ) -> BoxFuture<'a, Option<BTreeMap<u64, Member>>> {
        Box::pin(async move {
            let mut metrics = self.node.raft.server_metrics();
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
        self.applied.cluster_version()
    }

    /// Sets a new, empty single-server cluster to the highest cluster version that this release supports, without the
    /// usual waiting period for rollbacks. Such a cluster never needs to roll back to an older release. Returns false
    /// if the call must be retried.
    pub fn start_at_max_cluster_version(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.versions.start_at_max_cluster_version())
    }

    /// Returns a channel that reports the current leader and term. It is closed when the replica stops.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.node.leadership.clone()
    }

    /// Waits until this replica knows of a leader.
    pub async fn wait_for_leader(&self, limit: Duration) -> Option<u64> {
        let mut leadership = self.node.leadership.clone();
        let known = leadership.wait_for(|leadership| leadership.leader.is_some());
        tokio::time::timeout(limit, known).await.ok()?.ok()?.leader
    }

    /// Returns the membership record of a server.
    pub fn member(&self, id: u64) -> Option<Member> {
        self.node.member(id)
    }

    /// Returns true if this store has ever been part of a cluster.
    pub fn is_initialized(&self) -> BoxFuture<'_, Result<bool, OpenError>> {
        Box::pin(async move {
            self.node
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
        Box::pin(self.membership.initialize(members))
    }

    /// Adds a learner, which receives the log but does not vote. A new server must have an unused ID and an empty
    /// store. If the server is already a member, this call updates the server's address.
    pub fn add_learner(
        &self,
        id: u64,
        member: Member,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(
            self.membership
                .change(ChangeMessage::AddLearner { id, member }),
        )
    }

    /// Waits until a learner has caught up, then makes it a voter. Members with the same name and peer address are
    /// earlier IDs of the same server, and are removed in the same change.
    pub fn promote(&self, id: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.membership.change(ChangeMessage::Promote { id }))
    }

    /// Removes a member permanently. Fails if the remaining voters would have no quorum.
    pub fn remove(&self, id: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.membership.change(ChangeMessage::Remove { id }))
    }

    /// Returns true if this server has had no leader, or has been the leader without a quorum, for longer than the
    /// proposal timeout. Also returns true while its disk has stalled and another server is the leader.
    pub fn has_lost_quorum(&self) -> bool {
        self.quorum.has_lost_quorum()
    }

    /// Returns the current health verdict. It needs neither the disk nor the network, so it never waits.
    pub fn health(&self) -> Health {
        self.health.health()
    }

    /// Performs a linearizable read that may take up to `timeout`, and returns the health verdict with its result.
    pub fn probe_health(&self, timeout: Duration) -> BoxFuture<'_, Health> {
        Box::pin(self.health.probe_health(timeout))
    }

    /// Returns the leader's commit index as of one read timeout ago. Every healthy server has applied that entry.
    /// Unlike a limit on the number of unapplied entries, this criterion does not depend on the write rate.
    pub fn overdue_index(&self) -> u64 {
        self.health.overdue_index()
    }

    /// Queries the Raft port of another member.
    pub fn peer_state(&self, id: u64) -> BoxFuture<'_, PeerState> {
        Box::pin(self.health.peer_state(id))
    }

    /// Sets what the other members receive from [`peer_details`](Self::peer_details). Only the first call has an effect.
    pub fn set_details(&self, details: service::Details) {
        let _ = self.service.details.set(details);
    }

    /// Sets the handler of [`query`](Self::query). Only the first call has an effect.
    pub fn set_query_handler(&self, handler: service::QueryHandler) {
        let _ = self.service.query_handler.set(handler);
    }

    /// Sends a query to a member, which can be this server. The caller must apply a timeout.
    pub fn query(&self, id: u64, query: Bytes) -> BoxFuture<'_, Result<Bytes, tonic::Status>> {
        match id == self.node.id {
            true => Box::pin(self.service.handle_query(query)),
            false => Box::pin(self.health.query_peer(id, query)),
        }
    }

    /// Returns the details of another member, which it provides on its Raft port. The caller must apply a timeout.
    pub fn peer_details(&self, id: u64) -> BoxFuture<'_, Result<Bytes, tonic::Status>> {
        Box::pin(self.health.peer_details(id))
    }

    /// Transfers leadership to a voter, and waits until that voter is the leader.
    pub fn transfer_leader(&self, to: u64) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(self.membership.change(ChangeMessage::TransferLeader { to }))
    }

    /// Triggers a snapshot immediately. Snapshots are otherwise taken after a configured number of entries.
    pub fn snapshot_now(&self) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let stopped = |error: Fatal<Types>| MembershipError::Stopped(error.to_string());
            self.node.raft.trigger().snapshot().await.map_err(stopped)
        })
    }

    /// Waits until the replica stops working because its store has failed or is damaged, and returns the reason.
    pub fn failed(&self) -> BoxFuture<'_, Failure> {
        Box::pin(self.quarantine.failed())
    }

    /// Returns true if the replica has stopped because it may have committed writes that the leader lacks. Its store is
    /// then the only copy of those writes.
    pub fn has_unique_writes(&self) -> bool {
        self.quarantine.has_unique_writes()
    }

    /// Stops Raft and all background tasks, and terminates all watches. Acknowledged writes are already durable.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.node.stop.cancel();
            if let Err(error) = self.node.raft.shutdown().await {
                tracing::warn!(%error, "failed to stop Raft");
            }
            self.applied.close();
            self.tasks.close();
            self.tasks.wait().await;
            let engine = self.engine.clone();
            if let Err(error) = await_callback(|done| engine.close(done)).await {
                tracing::warn!(%error, "failed to close the store");
            }
        })
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.node.stop.cancel();
        self.applied.close();
    }
}
