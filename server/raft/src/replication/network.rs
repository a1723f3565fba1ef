//! Implements openraft's network traits, using this server's HTTP/2 connections to its peers.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use futures_util::{FutureExt, Stream, future::BoxFuture};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, EntryPayload, OptionalSend};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;
use trireme_state::Command;

use crate::protocol::entry::{Types, Vote};
use crate::protocol::message::{VoteMessage, parse, payload};
use crate::replication::heartbeat::Heartbeats;
use crate::replication::rpc_error::{RpcError, rpc_error};
use crate::replication::snapshot::send::{SnapshotSender, SnapshotSource};
use crate::storage::snapshot::{Snapshot, SnapshotData};
use crate::transport::link::{Link, Links, Purpose};
use crate::types::member::Member;
use crate::types::timing::Timing;

/// The successive delays, in milliseconds, with which openraft retries an RPC to an unreachable peer. The connection
/// layer (`Link`) also applies its own backoff between connection attempts.
const RETRY_BACKOFF_MS: [u64; 4] = [10, 25, 50, 100];

pub struct Network {
    links: Arc<Links>,
    snapshots: SnapshotSource,
    timing: Timing,
    /// True while this leader [sends no heartbeats](crate::elections::heartbeat_pause).
    heartbeats_paused: watch::Receiver<bool>,
}

impl Network {
    pub fn new(
        links: Arc<Links>,
        snapshots: SnapshotSource,
        timing: Timing,
        heartbeats_paused: watch::Receiver<bool>,
    ) -> Network {
        Network {
            links,
            snapshots,
            timing,
            heartbeats_paused,
        }
    }

    fn to(&self, target: u64, member: &Member, purpose: Purpose) -> PeerNetwork {
        let link = self.links.get(target, member, purpose);
        PeerNetwork {
            link,
            links: self.links.clone(),
            snapshots: SnapshotSender::new(self.snapshots.clone(), target),
            timing: self.timing.clone(),
            heartbeats: None,
        }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: u64, member: &Member) -> PeerNetwork {
        self.to(target, member, Purpose::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, member: &Member) -> PeerNetwork {
        let mut network = self.to(target, member, Purpose::Log);
        let interval = Duration::from_millis(self.timing.heartbeat_ms);
        let paused = self.heartbeats_paused.clone();
        network.heartbeats = Some(Heartbeats::new(network.link.clone(), interval, paused));
        network
    }

    async fn new_snapshot_client(&mut self, target: u64, member: &Member) -> PeerNetwork {
        self.to(target, member, Purpose::Snapshot)
    }
}

pub struct PeerNetwork {
    link: Arc<Link>,
    links: Arc<Links>,
    snapshots: SnapshotSender,
    timing: Timing,
    /// The heartbeat stream. It is set only in the client that openraft creates specifically for heartbeats.
    heartbeats: Option<Heartbeats>,
}

impl PeerNetwork {
    /// Runs a unary RPC with a timeout that is long enough to establish a new connection.
    async fn call_with_timeout<T, F>(&self, option: &RPCOption, call: F) -> Result<T, RpcError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let response_time = Duration::from_millis(self.timing.dial_ms).max(option.soft_ttl());
        let limit = self.link.dial_timeout() + response_time;
        match tokio::time::timeout(limit, call).await {
            Ok(response) => response.map_err(rpc_error),
            Err(_) => {
                let error = AnyError::error(format!("no response within {} ms", limit.as_millis()));
                Err(RPCError::Network(NetworkError::new(&error)))
            }
        }
    }

    /// Sends a vote or pre-vote request. It has no timeout, because the response can wait for the peer's disk. The
    /// connection's keepalive ends it if the peer is unreachable.
    async fn vote_message(&self, message: VoteMessage) -> Result<VoteResponse<Types>, RpcError> {
        let mut client = self.link.client();
        let response = client.vote(payload(&message)).await.map_err(rpc_error)?;
        parse(response.get_ref()).map_err(rpc_error)
    }
}

const PIGGYBACK_WAIT: Duration = Duration::from_millis(1);
/// After a timeout, this many commit updates do not wait. A client of a follower needs the update before it can write
/// again.
const PIGGYBACK_BACKOFF: u32 = 64;

/// Decides how long a commit update waits for a request that can carry it.
#[derive(Default)]
struct Piggyback {
    is_expected: bool,
    backoff: u32,
}

impl Piggyback {
    async fn wait<F: Future>(&mut self, next: F) -> Option<F::Output> {
        if self.is_expected && self.backoff == 0 {
            return tokio::time::timeout(PIGGYBACK_WAIT, next)
                .await
                .inspect_err(|_| self.backoff = PIGGYBACK_BACKOFF)
                .ok();
        }
        self.backoff = self.backoff.saturating_sub(1);
        tokio::task::yield_now().await;
        next.now_or_never()
    }
}

fn is_single_etcd_entry(request: &AppendEntriesRequest<Types>) -> bool {
    let [entry] = &request.entries[..] else {
        return false;
    };
    matches!(&entry.payload, EntryPayload::Normal(proposal) if Command::is_etcd(&proposal.0))
}

/// Wraps a stream of AppendEntries requests so that commit-only requests are briefly delayed. A commit-only request
/// carries no entries and only advances the commit index. The delay is a single yield to the scheduler, which lets the
/// leader respond to the proposing client first. If another request with the same vote and previous log ID arrives
/// during the yield, it replaces the commit-only request.
///
/// After a single entry of etcd commands, the delay is up to [`PIGGYBACK_WAIT`]. For a client that writes
/// sequentially, this halves the number of messages.
fn defer_commit_updates<S>(requests: S) -> impl Stream<Item = AppendEntriesRequest<Types>> + Send
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin,
{
    let state = (requests.fuse(), None, Piggyback::default());
    stream::unfold(
        state,
        |(mut requests, deferred, mut piggyback)| async move {
            let mut request = match deferred {
                Some(deferred) => deferred,
                None => requests.next().await?,
            };
            let mut deferred = None;
            if request.entries.is_empty()
                && let Some(next) = piggyback.wait(requests.next()).await.flatten()
            {
                if next.prev_log_id == request.prev_log_id && next.vote == request.vote {
                    request = next;
                } else {
                    deferred = Some(next);
                }
            }
            piggyback.is_expected = is_single_etcd_entry(&request);
            Some((request, (requests, deferred, piggyback)))
        },
    )
}

impl RaftNetworkV2<Types> for PeerNetwork {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RpcError> {
        let results = self
            .stream_append(stream::iter([rpc]), option)
            .await?
            .next()
            .await;
        let closed = || {
            RPCError::Network(NetworkError::new(&AnyError::error(
                "the peer closed the stream without a response",
            )))
        };
        results.ok_or_else(closed)?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<Types>, RpcError>>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let links = self.links.clone();
        let mut input = input.inspect(move |request| {
            let index = request.leader_commit.map_or(0, |log_id| log_id.index);
            links.announced_commit.fetch_max(index, Ordering::SeqCst);
        });
        async move {
            // openraft implements its retry backoff by sleeping inside the `input` stream, so poll the stream before
            // connecting. Otherwise a failed connection attempt would skip the backoff, and the caller would retry in a
            // busy loop.
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed());
            };
            if let Some(heartbeats) = &mut self.heartbeats
                && first.entries.is_empty()
            {
                let result = heartbeats.send(payload(&first)).await.map_err(rpc_error)?;
                return Ok(stream::iter([Ok(result)]).boxed());
            }
            let requests = defer_commit_updates(stream::iter([first]).chain(input));
            let payloads = requests.map(|request| payload(&request));
            let mut client = self.link.client();
            let responses = self
                .call_with_timeout(&option, client.append(payloads))
                .await?
                .into_inner();
            let link = self.link.clone();
            let results = responses.map(move |response| {
                let response = response.map_err(rpc_error)?;
                link.record_peer_report(&response);
                parse(&response).map_err(rpc_error)
            });
            Ok(results.boxed())
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        self.vote_message(VoteMessage::Vote(rpc)).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Result<VoteResponse<Types>, RpcError> {
        // A pre-vote is the only RTT sample that is available before a leader exists.
        let sent = Instant::now();
        let is_connected = self.link.is_connected();
        let response = self.vote_message(VoteMessage::PreVote(rpc)).await?;
        if is_connected {
            self.link.record_round_trip(sent.elapsed());
        }
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            biased;
            closed = cancel => Err(StreamingError::Closed(closed)),
            response = self.snapshots.send(&self.link, vote, &snapshot) => Ok(response?),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RpcError> {
        let mut client = self.link.client();
        self.call_with_timeout(&option, async move {
            let response = client.transfer_leader(payload(&request)).await?;
            parse(&response.into_inner())
        })
        .await
    }

    fn backoff(&self) -> Option<Backoff> {
        let last = RETRY_BACKOFF_MS[RETRY_BACKOFF_MS.len() - 1];
        let pauses = RETRY_BACKOFF_MS.into_iter().chain(std::iter::repeat(last));
        Some(Backoff::new(pauses.map(Duration::from_millis)))
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::protocol::entry::{Entry, LogId};

    fn log_id(index: u64) -> LogId {
        let term = openraft::vote::leader_id_std::CommittedLeaderId::new(1);
        LogId::new(term, index)
    }

    /// Builds a request with the entries after `after` up to `last`, and the given commit index.
    fn request(after: u64, last: u64, committed: u64) -> AppendEntriesRequest<Types> {
        let blank = |index| Entry {
            log_id: log_id(index),
            payload: EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(after)),
            entries: (after + 1..=last).map(blank).collect(),
            leader_commit: Some(log_id(committed)),
        }
    }

    /// Passes `requests` through `defer_commit_updates`. For each request that comes out, returns its previous log
    /// index, its number of entries and its commit index.
    async fn sent(requests: Vec<AppendEntriesRequest<Types>>) -> Vec<(u64, usize, u64)> {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        defer_commit_updates(stream::iter(requests))
            .map(|request| {
                (
                    index(request.prev_log_id),
                    request.entries.len(),
                    index(request.leader_commit),
                )
            })
            .collect()
            .await
    }

    #[tokio::test]
    async fn commit_update_is_piggybacked_on_following_entries() {
        let requests = vec![request(7, 7, 7), request(7, 9, 7), request(9, 9, 9)];
        assert_eq!(sent(requests).await, [(7, 2, 7), (9, 0, 9)]);
    }

    #[tokio::test]
    async fn commit_update_is_not_replaced_by_a_retransmission() {
        let requests = vec![request(7, 7, 7), request(5, 9, 7)];
        assert_eq!(sent(requests).await, [(7, 0, 7), (5, 4, 7)]);
    }

    #[tokio::test]
    async fn commit_update_yields_to_the_client_response() {
        let (sender, mut response) = tokio::sync::oneshot::channel();
        tokio::spawn(async move { sender.send(()).ok() });
        let mut requests = std::pin::pin!(defer_commit_updates(stream::iter([request(7, 7, 7)])));
        assert!(requests.next().await.is_some());
        assert!(response.try_recv().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn commit_updates_stop_waiting_after_a_timeout() {
        let mut piggyback = Piggyback {
            is_expected: true,
            backoff: 0,
        };
        let start = Instant::now();
        for _ in 0..=PIGGYBACK_BACKOFF {
            assert!(piggyback.wait(std::future::pending::<()>()).await.is_none());
        }
        assert_eq!(start.elapsed(), PIGGYBACK_WAIT);
        assert!(
            piggyback
                .wait(tokio::time::sleep(PIGGYBACK_WAIT))
                .await
                .is_some()
        );
    }
}
