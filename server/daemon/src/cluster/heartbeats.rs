//! The `Heartbeats` gRPC service; see [`trireme_model::heartbeat`].
//!
//! Every server collects heartbeats in batches. The leader keeps them in memory until its control loop takes them. A
//! follower relays them, and responds to each node only after the leader has, so that a node leaves a server that cannot
//! reach the leader.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt, TryStreamExt};
use jiff::Timestamp;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming};
use trireme_api::{Identity, Permission};
use trireme_model::heartbeat::lease_renew_interval;
use trireme_proto::v1::heartbeats_server::Heartbeats;
use trireme_proto::v1::{HeartbeatReply, RelayHeartbeatsRequest, SendHeartbeatRequest};
use trireme_raft::Replica;

use crate::cluster::peers::Peers;

/// Servers end a batch at each multiple of this time on their clocks. Nodes renew their Leases after a reply, so the
/// renewals on all servers then share a few Raft rounds.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a follower tries to relay a batch. It covers several elections, and is less than half of the grace period.
const RELAY_TIMEOUT: Duration = Duration::from_secs(4);
/// A stream ends after about ten minutes, so that the node is authenticated again.
const MAX_HEARTBEATS_PER_STREAM: usize = 200;

type Reply = Result<HeartbeatReply, Status>;

pub struct HeartbeatService {
    replica: Arc<Replica>,
    peers: Peers,
    state: Mutex<State>,
    has_waiting: Notify,
    min_lease_interval: Duration,
}

/// Each map has at most one entry for each authenticated node.
#[derive(Default)]
struct State {
    received: BTreeMap<String, Timestamp>,
    waiting: BTreeMap<String, oneshot::Sender<Reply>>,
    reply: HeartbeatReply,
}

impl HeartbeatService {
    pub fn new(replica: Arc<Replica>, peers: Peers) -> HeartbeatService {
        HeartbeatService {
            replica,
            peers,
            state: Mutex::default(),
            has_waiting: Notify::new(),
            min_lease_interval: Duration::ZERO,
        }
    }

    /// Lets the nodes of a small cluster renew their Leases less often, and send heartbeats as in a large one.
    pub fn with_min_lease_interval(self, min_lease_interval: Duration) -> HeartbeatService {
        HeartbeatService {
            min_lease_interval,
            ..self
        }
    }

    /// Returns the time of each node's last heartbeat since the previous call.
    pub fn take_received(&self) -> BTreeMap<String, Timestamp> {
        std::mem::take(&mut trireme_sync::lock(&self.state).received)
    }

    /// Sets the size of the cluster, which determines how often nodes renew their Leases. `None` if it is unknown.
    pub fn set_node_count(&self, nodes: Option<usize>) {
        let interval = nodes
            .map(|nodes| lease_renew_interval(nodes).max(self.min_lease_interval))
            .unwrap_or_default();
        trireme_sync::lock(&self.state).reply.lease_renew_seconds = interval.as_secs() as u32;
    }

    /// Adds a heartbeat to the current batch. The future resolves when the leader has received that batch.
    fn add_to_batch(&self, node: String) -> impl Future<Output = Reply> + use<> {
        let (sender, receiver) = oneshot::channel();
        trireme_sync::lock(&self.state).waiting.insert(node, sender);
        self.has_waiting.notify_one();
        async {
            let replaced = |_| Status::aborted("the node has sent a newer heartbeat");
            receiver.await.map_err(replaced)?
        }
    }

    /// Records heartbeats if this server is the leader of a quorum.
    fn receive(&self, nodes: &[String]) -> Option<HeartbeatReply> {
        let is_leader = self.replica.leadership().borrow().is_leader;
        if !is_leader || self.replica.has_lost_quorum() {
            return None;
        }
        let mut state = trireme_sync::lock(&self.state);
        let now = trireme_client::now();
        state
            .received
            .extend(nodes.iter().map(|node| (node.clone(), now)));
        Some(state.reply)
    }

    /// Passes the heartbeats that this server receives to the leader, which may be this server. Never returns.
    pub async fn run_relay(self: Arc<Self>) {
        loop {
            self.has_waiting.notified().await;
            tokio::time::sleep(until_batch_end(trireme_client::now())).await;
            let waiting = std::mem::take(&mut trireme_sync::lock(&self.state).waiting);
            let (nodes, senders): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
            if nodes.is_empty() {
                continue;
            }
            let reply = tokio::time::timeout(RELAY_TIMEOUT, self.deliver(&nodes)).await;
            let reply = reply.unwrap_or_else(|_| {
                Err(Status::unavailable(
                    "timed out relaying the heartbeat to the leader",
                ))
            });
            for sender in senders {
                // The node may have stopped waiting.
                let _ = sender.send(reply.clone());
            }
        }
    }

    /// Passes heartbeats to the leader, and retries until a leader accepts them or does not support them.
    async fn deliver(&self, nodes: &[String]) -> Reply {
        let mut leadership = self.replica.leadership();
        loop {
            let leader = leadership.borrow_and_update().leader;
            if let Some(reply) = self.receive(nodes) {
                return Ok(reply);
            }
            let leader = leader.and_then(|id| self.replica.member(id));
            if let Some(leader) = leader.filter(|leader| !leader.is_witness()) {
                tokio::select! {
                    reply = self.peers.relay_heartbeats(&leader.api_address, nodes.to_vec()) => match reply {
                        Err(status) if status.code() != Code::Unimplemented => {}
                        reply => return reply,
                    },
                    _ = leadership.changed() => {}
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

fn until_batch_end(now: Timestamp) -> Duration {
    let elapsed = now.as_duration().unsigned_abs().as_nanos() % BATCH_INTERVAL.as_nanos();
    BATCH_INTERVAL - Duration::from_nanos(elapsed as u64)
}

pub struct HeartbeatEndpoint {
    pub service: Arc<HeartbeatService>,
    /// Ends the streams, which would otherwise delay a graceful shutdown.
    pub shutdown: CancellationToken,
}

#[tonic::async_trait]
impl Heartbeats for HeartbeatEndpoint {
    type SendStream = BoxStream<'static, Reply>;

    async fn send(
        &self,
        request: Request<Streaming<SendHeartbeatRequest>>,
    ) -> Result<Response<Self::SendStream>, Status> {
        let node = request
            .extensions()
            .get::<Identity>()
            .and_then(Identity::node);
        let node =
            node.ok_or_else(|| Status::permission_denied("only nodes may send heartbeats"))?;
        let service = self.service.clone();
        let node = node.to_owned();
        let replies = request
            .into_inner()
            .take(MAX_HEARTBEATS_PER_STREAM)
            .and_then(move |_| service.add_to_batch(node.clone()))
            .take_until(self.shutdown.child_token().cancelled_owned());
        Ok(Response::new(replies.boxed()))
    }

    async fn relay(
        &self,
        request: Request<RelayHeartbeatsRequest>,
    ) -> Result<Response<HeartbeatReply>, Status> {
        Permission::RelayHeartbeats.require(&request).await?;
        let reply = self.service.receive(&request.get_ref().nodes);
        reply
            .map(Response::new)
            .ok_or_else(|| Status::failed_precondition("this server is not the leader"))
    }
}
