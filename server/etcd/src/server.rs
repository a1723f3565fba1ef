//! Runs requests on the replica.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join5};
use prost::Message;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use trireme_proto_etcd::{self as pb, Request};
use trireme_raft::{Leadership, ReadError, Replica};
use trireme_state::etcd::{self, Error, Space, Store};

use crate::lease::Deadlines;
use crate::limits::{Limits, MAX_REQUEST_BYTES};
use crate::write::WriteQueue;
use crate::{Result, grpc};

/// A read that exceeds this cost, which is about 1,000 keys, starts again on a thread of its own.
const MAX_INLINE_COST: u64 = 4 << 20;
/// Without watches, only the deadlines of leases need the changes, so a follower's thread need not wake for every write.
const UNWATCHED_DISPATCH_INTERVAL: Duration = Duration::from_millis(20);

pub struct Config {
    pub cluster_id: u64,
    /// The URL under which the member list shows this server.
    pub client_url: String,
    pub quota_bytes: u64,
    /// The interval between the progress notifications of an idle watch.
    pub progress_interval: Duration,
    /// If set, history older than this is compacted.
    pub retention: Option<Duration>,
}

pub struct Server {
    pub(crate) config: Config,
    pub(crate) replica: Arc<Replica>,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) limits: Limits,
    pub(crate) writes: WriteQueue,
    pub(crate) deadlines: Mutex<Deadlines>,
    pub(crate) leader_moved_at: Mutex<Option<Instant>>,
    pub(crate) watch_created: Notify,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
}

/// A server, and the user on whose behalf it acts. Without a user, it acts for itself.
#[derive(Clone)]
pub(crate) struct Session {
    pub server: Arc<Server>,
    pub user: Option<String>,
}

/// A response message without its header, and the revision for that header.
pub(crate) struct Answer {
    pub revision: i64,
    pub body: Bytes,
}

impl Answer {
    pub fn new(revision: i64, message: impl Message) -> Answer {
        Answer {
            revision,
            body: message.encode_to_vec().into(),
        }
    }

    pub fn decode<M: Message + Default>(&self) -> Result<M> {
        grpc::decode(self.body.clone())
    }
}

impl Server {
    pub fn new(replica: Arc<Replica>, config: Config, stop: CancellationToken) -> Arc<Server> {
        Arc::new(Server {
            config,
            leadership: replica.leadership(),
            replica,
            limits: Limits::new(),
            writes: WriteQueue::new(),
            deadlines: Mutex::default(),
            leader_moved_at: Mutex::default(),
            watch_created: Notify::new(),
            tasks: TaskTracker::new(),
            stop,
        })
    }

    /// Proposes writes, feeds the watches, expires leases and deletes compacted history until the server stops.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let own = Session {
                server: self.clone(),
                user: None,
            };
            let dispatching = async {
                loop {
                    self.replica.etcd_changed().await;
                    self.dispatch();
                    if !self.limits.has_watches() {
                        tokio::time::timeout(
                            UNWATCHED_DISPATCH_INTERVAL,
                            self.watch_created.notified(),
                        )
                        .await
                        .ok();
                    }
                }
            };
            self.stop
                .run_until_cancelled(join5(
                    dispatching,
                    self.propose_writes(),
                    own.expire_leases(),
                    own.maintain(),
                    own.compact_periodically(),
                ))
                .await;
            self.tasks.close();
            self.tasks.wait().await;
        })
    }

    pub(crate) fn revision(&self) -> i64 {
        self.replica.etcd_state().revision
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.leadership.borrow().leader.is_some() && !self.replica.has_lost_quorum()
    }

    /// Adds the header to a response, and frames it as a gRPC message.
    pub(crate) fn frame(&self, Answer { revision, body }: Answer) -> Result<Bytes> {
        let header = pb::ResponseHeader {
            cluster_id: self.config.cluster_id,
            member_id: self.replica.id(),
            revision,
            raft_term: self.leadership.borrow().term,
        };
        self.limits.hold(grpc::frame(
            &pb::HeaderResponse {
                header: Some(header),
            },
            &body,
        ))
    }

    pub(crate) async fn check_finalized(&self) -> Result<()> {
        let is_finalized = || self.replica.cluster_version() >= etcd::CLUSTER_VERSION;
        if !is_finalized() {
            self.barrier().await?;
        }
        is_finalized().then_some(()).ok_or(Error::NOT_FINALIZED)
    }

    /// Waits until local reads are linearizable.
    pub(crate) async fn barrier(&self) -> Result<()> {
        self.replica
            .etcd_read_barrier()
            .await
            .map(drop)
            .map_err(|error| match error {
                ReadError::NoLeader(_) => Error::NO_LEADER,
                ReadError::Stopped(_) => Error::STOPPED,
                ReadError::Behind { .. } | ReadError::DiskFull { .. } => Error::TIMEOUT,
            })
    }

    /// Reads one consistent state of the local replica.
    pub(crate) fn read<T>(&self, read: impl FnMut(&mut Store) -> Result<T>) -> Result<T> {
        self.read_within(u64::MAX, read)
    }

    fn read_within<T>(
        &self,
        cost: u64,
        mut read: impl FnMut(&mut Store) -> Result<T>,
    ) -> Result<T> {
        let mut result = Err(Error::STOPPED);
        self.replica.with_state(&mut |view| {
            let space = Space::with_limit(view, cost);
            result = etcd::state(view)
                .map_err(Error::from)
                .and_then(|state| read(&mut Store::new(&space, state)));
            if space.is_exhausted() {
                result = Err(Error::TOO_EXPENSIVE);
            }
        });
        result
    }
}

fn is_serializable(request: &Request) -> bool {
    match request {
        Request::Range(range) => range.serializable,
        Request::Txn(txn) => {
            txn.any(|_| true)
                && !txn.any(
                    |it| !matches!(it, pb::Operation::RequestRange(range) if range.serializable),
                )
        }
        _ => false,
    }
}

impl Session {
    pub async fn execute(&self, request: Request) -> Result<Answer> {
        let server = self.server.clone();
        let operations = etcd::validate(&request)?;
        let command = |request| pb::Command {
            user: self.user.clone(),
            member: server.replica.id(),
            quota_bytes: server.config.quota_bytes,
            request: Some(request),
        };
        if request.is_read_only() {
            if !is_serializable(&request) {
                server.barrier().await?;
            }
            let command = command(request);
            let read = move |store: &mut Store| {
                Ok(Answer {
                    body: store.execute(&command)?.into(),
                    revision: store.state.revision,
                })
            };
            return match server.read_within(MAX_INLINE_COST, &read) {
                Err(error) if error == Error::TOO_EXPENSIVE => {
                    self.server
                        .limits
                        .run_blocking(move || server.read(read))
                        .await
                }
                result => result,
            };
        }

        if request.encoded_len() > MAX_REQUEST_BYTES {
            return Err(Error::REQUEST_TOO_LARGE);
        }
        let permit = server.limits.admit(&request, operations).await?;
        server.writes.submit(command(request), permit).await
    }

    pub fn require_root(&self) -> Result<()> {
        self.user
            .iter()
            .try_for_each(|user| self.server.read(|store| store.require_root(user)))
    }
}
