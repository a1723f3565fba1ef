//! The follower's side of an AppendEntries stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::stream::{self, BoxStream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;
use tonic::{Status, Streaming};
use trireme_proto::raft::Payload;

use crate::consensus::node::RaftNode;
use crate::consensus::quorum_health::QuorumHealth;
use crate::elections::observer::{LeaderObserver, LeaderStream};
use crate::integrity::log_conflict::find_conflict;
use crate::integrity::quarantine::Quarantine;
use crate::protocol::describe;
use crate::protocol::entry::{LogId, Types};
use crate::protocol::message::{internal, parse, payload};
use crate::storage::disk_space::DiskMonitor;
use crate::storage::log::sync_latency::SyncLatency;
use crate::transport::link::Links;
use crate::transport::round_trip::to_micros;

/// Passes AppendEntries requests to openraft.
pub struct AppendHandler {
    node: Arc<RaftNode>,
    space: Arc<DiskMonitor>,
    syncs: Arc<SyncLatency>,
    links: Arc<Links>,
    quorum: Arc<QuorumHealth>,
    observer: Arc<LeaderObserver>,
    quarantine: Arc<Quarantine>,
}

impl AppendHandler {
    pub fn new(
        node: &Arc<RaftNode>,
        space: &Arc<DiskMonitor>,
        syncs: &Arc<SyncLatency>,
        links: &Arc<Links>,
        quorum: &Arc<QuorumHealth>,
        observer: &Arc<LeaderObserver>,
        quarantine: &Arc<Quarantine>,
    ) -> Self {
        Self {
            node: node.clone(),
            space: space.clone(),
            syncs: syncs.clone(),
            links: links.clone(),
            quorum: quorum.clone(),
            observer: observer.clone(),
            quarantine: quarantine.clone(),
        }
    }

    /// Returns the responses to a stream of requests. Each response also reports the state of this server's disk, and
    /// whether this server can connect to the leader. If entries arrive while the disk is critically full, the stream
    /// ends with an error.
    pub fn handle(
        &self,
        messages: Streaming<Payload>,
    ) -> BoxStream<'static, Result<Payload, Status>> {
        let space = self.space.clone();
        let rejected = Arc::new(AtomicBool::new(false));
        let reject = rejected.clone();
        let node = self.node.clone();
        let observer = self.observer.clone();
        let quarantine = self.quarantine.clone();
        let mut leader = LeaderStream::new(&self.observer, &self.quorum, &self.links.round_trips);
        let requests = messages.scan((), move |(), message| {
            let round_trip_us = message.as_ref().map_or(0, |payload| payload.round_trip_us);
            let message =
                message.and_then(|message| parse::<AppendEntriesRequest<Types>>(&message));
            let accepted = match message {
                Ok(message) if space.critical() && !message.entries.is_empty() => {
                    reject.store(true, Ordering::Release);
                    None
                }
                Ok(message) => {
                    let term = observer.leader_term();
                    match find_conflict(&node, term, &message.vote, log_ids(&message)) {
                        Some(conflict) => {
                            quarantine.activate_with_unique_writes(conflict);
                            None
                        }
                        None => {
                            leader.record(&message.vote, round_trip_us);
                            Some(message)
                        }
                    }
                }
                Err(status) => {
                    tracing::debug!(status = %describe::status(&status), "AppendEntries stream failed");
                    None
                }
            };
            std::future::ready(accepted)
        });

        let space = self.space.clone();
        let syncs = self.syncs.clone();
        let links = self.links.clone();
        // Failures from before this stream concern a leader that was down.
        let opened_at = Instant::now();
        let leadership = self.node.leadership.clone();
        let responses = self.node.raft.stream_append(requests).map(move |response| {
            let response = payload(&response.map_err(internal)?);
            let leader = leadership.borrow().leader;
            Ok(Payload {
                leader_unreachable: leader
                    .is_some_and(|leader| links.is_unreachable(leader, opened_at)),
                disk_full: space.low(),
                sync_latency_us: to_micros(syncs.expected()),
                ..response
            })
        });

        let rejection = stream::once(async move {
            rejected
                .load(Ordering::Acquire)
                .then(|| Err(Status::resource_exhausted("disk full")))
        });
        Box::pin(responses.chain(rejection.filter_map(std::future::ready)))
    }
}

/// Returns the IDs of the leader's log entries that a request names.
fn log_ids(request: &AppendEntriesRequest<Types>) -> impl Iterator<Item = LogId> {
    let entries = request.entries.iter().map(|entry| entry.log_id);
    request.prev_log_id.into_iter().chain(entries)
}
