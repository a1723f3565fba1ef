//! The state that all connections share, and its access to the local replica.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use trireme_proto_etcd as pb;
use trireme_raft::{Leadership, ReadError, Replica};
use trireme_state::etcd::{self, Error, Space, Store};
use trireme_sync::lock;

use crate::Result;
use crate::call_metrics::CallMetrics;
use crate::deadlines::LeaseDeadlines;
use crate::limits::Limits;
use crate::message::{self, RpcResponse};
use crate::write::WriteQueue;

/// The settings of a [`Server`].
pub struct Config {
    /// The cluster ID in the header of every response.
    pub cluster_id: u64,
    /// The URL that the member list reports for this server.
    pub client_url: String,
    /// The size limit of the etcd key space, like etcd's `--quota-backend-bytes`.
    pub quota_bytes: u64,
    /// The limit for the comparisons and for each branch of a transaction, like etcd's `--max-txn-ops`.
    pub max_txn_operations: usize,
    /// The interval between the progress notifications of an idle watch.
    pub progress_interval: Duration,
    /// If set, history older than this is compacted automatically.
    pub retention: Option<Duration>,
}

/// The cached number of keys, for the metrics.
#[derive(Clone, Copy)]
pub(crate) struct KeyCount {
    pub keys: u64,
    pub valid_until: Instant,
}

/// The etcd API of one replica.
///
/// Start [`Server::run`] once. Then pass each connection to [`Server::serve_http2`] or [`Server::serve_http1`], on any thread.
pub struct Server {
    pub(crate) config: Config,
    pub(crate) replica: Arc<Replica>,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) limits: Limits,
    pub(crate) writes: WriteQueue,
    pub(crate) calls: Arc<CallMetrics>,
    pub(crate) key_count: Mutex<Option<KeyCount>>,
    pub(crate) lease_deadlines: Mutex<LeaseDeadlines>,
    /// The time at which a client last made this server transfer its leadership.
    pub(crate) last_leader_transfer: Mutex<Option<Instant>>,
    /// Wakes the task that dispatches changes, which runs less often while there are no watches.
    pub(crate) watch_created: Notify,
    /// The tasks that calls have spawned. [`Server::run`] waits for them at shutdown.
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
}

impl Server {
    /// Creates the server for a replica. Cancelling `stop` makes [`Server::run`] return.
    pub fn new(replica: Arc<Replica>, config: Config, stop: CancellationToken) -> Arc<Server> {
        Arc::new(Server {
            config,
            leadership: replica.leadership(),
            replica,
            limits: Limits::new(),
            writes: WriteQueue::new(),
            calls: Arc::new(CallMetrics::new()),
            key_count: Mutex::default(),
            lease_deadlines: Mutex::default(),
            last_leader_transfer: Mutex::default(),
            watch_created: Notify::new(),
            tasks: TaskTracker::new(),
            stop,
        })
    }

    /// Returns the revision of the etcd key space that the local replica has applied.
    pub(crate) fn revision(&self) -> i64 {
        self.replica.etcd_state().revision
    }

    /// Returns a number that changes whenever an import replaces the key space.
    pub(crate) fn generation(&self) -> u64 {
        self.replica.etcd_state().generation
    }

    /// Returns true if the replica knows a leader and has not lost contact with the quorum.
    pub(crate) fn has_leader(&self) -> bool {
        self.leadership.borrow().leader.is_some() && !self.replica.has_lost_quorum()
    }

    /// Returns true if the cluster version, as applied locally, includes the etcd API.
    pub(crate) fn is_finalized(&self) -> bool {
        self.replica.cluster_version() >= etcd::CLUSTER_VERSION
    }

    /// Returns an error unless the cluster version includes the etcd API.
    pub(crate) async fn check_finalized(&self) -> Result<()> {
        if !self.is_finalized() {
            // This replica may not have applied the finalization yet.
            self.read_barrier().await?;
        }

        if self.is_finalized() {
            Ok(())
        } else {
            Err(Error::NOT_FINALIZED)
        }
    }

    /// Waits until local reads are linearizable.
    pub(crate) async fn read_barrier(&self) -> Result<()> {
        match self.replica.etcd_read_barrier().await {
            Ok(_) => Ok(()),
            Err(ReadError::NoLeader(_)) => Err(Error::NO_LEADER),
            Err(ReadError::Stopped(_)) => Err(Error::STOPPED),
            Err(ReadError::Behind { .. } | ReadError::DiskFull { .. }) => Err(Error::TIMEOUT),
        }
    }

    /// Calls `read` with one consistent state of the local replica.
    pub(crate) fn read<T>(&self, read: impl FnMut(&mut Store) -> Result<T>) -> Result<T> {
        self.read_with_cost_limit(u64::MAX, read)
    }

    /// Like [`Server::read`], but returns [`Error::TOO_EXPENSIVE`] if the read costs more than `max_cost`.
    pub(crate) fn read_with_cost_limit<T>(
        &self,
        max_cost: u64,
        mut read: impl FnMut(&mut Store) -> Result<T>,
    ) -> Result<T> {
        let mut result = Err(Error::STOPPED);
        self.replica.with_state(&mut |view| {
            let space = Space::with_limit(view, max_cost);
            result = etcd::state(view)
                .map_err(Error::from)
                .and_then(|state| read(&mut Store::for_reads(&space, state)?));
            if space.is_exhausted() {
                result = Err(Error::TOO_EXPENSIVE);
            }
        });
        result
    }

    /// Brings the watches and the lease deadlines up to date with the applied state.
    pub(crate) fn dispatch_changes(&self) {
        // The lock also keeps calls of `dispatch_etcd` from overlapping.
        let mut deadlines = lock(&self.lease_deadlines);
        if let Some(changed_leases) = self.replica.dispatch_etcd() {
            for lease in changed_leases {
                deadlines.update(lease);
            }
            return;
        }

        // The replica cannot list the changed leases, so all must be read again.
        match self.read(|store| store.all_leases()) {
            Ok(leases) => deadlines.replace_all(leases),
            Err(error) if error == Error::IMPORTING => deadlines.replace_all(Vec::new()),
            Err(error) => tracing::error!(%error, "failed to read the etcd leases"),
        }
    }

    /// Adds the header to a response, and frames it as a gRPC message that counts against the memory limit.
    pub(crate) fn frame(&self, response: RpcResponse) -> Result<Bytes> {
        let header = pb::HeaderResponse {
            header: Some(pb::ResponseHeader {
                cluster_id: self.config.cluster_id,
                member_id: self.replica.id(),
                revision: response.revision,
                raft_term: self.leadership.borrow().term,
            }),
        };
        if let Some(memory) = response.memory {
            return Ok(memory.attach(message::frame_in_place(&header, response.body.into())));
        }
        let frame = message::frame(&header, &response.body);
        self.limits.track_buffer(frame)
    }
}
