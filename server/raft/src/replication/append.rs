//! The follower's side of an AppendEntries stream.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::stream::{self, BoxStream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use tonic::{Status, Streaming};
use trireme_proto::raft::Payload;

use crate::consensus::node::RaftNode;
use crate::consensus::quorum_health::QuorumHealth;
use crate::elections::observer::{LeaderObserver, LeaderStream};
use crate::protocol::describe;
use crate::protocol::entry::Types;
use crate::protocol::message::{internal, parse, payload};
use crate::storage::disk_space::DiskMonitor;
use crate::storage::log::sync_latency::SyncLatency;
use crate::transport::round_trip::{RoundTrips, to_micros};

/// Passes AppendEntries requests to openraft.
pub struct AppendHandler {
    node: Arc<RaftNode>,
    space: Arc<DiskMonitor>,
    syncs: Arc<SyncLatency>,
    round_trips: Arc<RoundTrips>,
    quorum: Arc<QuorumHealth>,
    observer: Arc<LeaderObserver>,
}

impl AppendHandler {
    pub fn new(
        node: &Arc<RaftNode>,
        space: &Arc<DiskMonitor>,
        syncs: &Arc<SyncLatency>,
        round_trips: &Arc<RoundTrips>,
        quorum: &Arc<QuorumHealth>,
        observer: &Arc<LeaderObserver>,
    ) -> Self {
        Self {
            node: node.clone(),
            space: space.clone(),
            syncs: syncs.clone(),
            round_trips: round_trips.clone(),
            quorum: quorum.clone(),
            observer: observer.clone(),
        }
    }

    /// Returns the responses to a stream of requests. Each response also reports the state of this server's disk. If
    /// entries arrive while the disk is critically full, the stream ends with an error.
    pub fn handle(
        &self,
        messages: Streaming<Payload>,
    ) -> BoxStream<'static, Result<Payload, Status>> {
        let space = self.space.clone();
        let rejected = Arc::new(AtomicBool::new(false));
        let reject = rejected.clone();
        let mut leader = LeaderStream::new(&self.observer, &self.quorum, &self.round_trips);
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
                    leader.record(&message.vote, round_trip_us);
                    Some(message)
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
        let responses = self.node.raft.stream_append(requests).map(move |response| {
            let response = payload(&response.map_err(internal)?);
            Ok(Payload {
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
