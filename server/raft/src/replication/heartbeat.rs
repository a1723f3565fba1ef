//! The leader's heartbeat stream to one peer.
//!
//! All heartbeats share one gRPC stream, because opening a stream per heartbeat would account for most of an idle
//! leader's work. The stream stays open when a heartbeat times out, and the first heartbeat is sent together with the
//! request headers. A heartbeat therefore takes only one round trip, even after a pause or a reconnect.
//!
//! A response confirms leadership for linearizable reads, so a late response to an earlier heartbeat must never be
//! mistaken for the response to a newer heartbeat. The peer responds exactly once to each request, in order. Counting
//! the unanswered requests therefore identifies late responses, which are discarded.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt;
use futures_util::stream::{BoxStream, StreamExt};
use openraft::raft::AppendResult;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trireme_proto::raft::Payload;

use crate::protocol::entry::Types;
use crate::protocol::message::parse;
use crate::transport::link::Link;
use crate::transport::round_trip::to_micros;

/// The leader replaces its heartbeat gRPC stream to a peer once this many heartbeats on it are unanswered. That takes
/// about 4 s at the default heartbeat interval.
const MAX_UNANSWERED: usize = 64;

pub struct Heartbeats {
    link: Arc<Link>,
    interval: Duration,
    paused: watch::Receiver<bool>,
    /// The open heartbeat stream, if any. It is wrapped in a mutex only because openraft requires the network type that
    /// contains this struct to be `Sync`. The mutex is never locked.
    stream: std::sync::Mutex<Option<Stream>>,
}

struct Stream {
    requests: mpsc::Sender<Payload>,
    responses: BoxStream<'static, Result<Payload, Status>>,
    unanswered: usize,
}

impl Heartbeats {
    pub fn new(link: Arc<Link>, interval: Duration, paused: watch::Receiver<bool>) -> Heartbeats {
        Heartbeats {
            link,
            interval,
            paused,
            stream: Default::default(),
        }
    }

    /// Sends a heartbeat and returns the peer's response. Cancel-safe.
    pub async fn send(&mut self, mut request: Payload) -> Result<AppendResult<Types>, Status> {
        if self.paused.wait_for(|is_paused| !is_paused).await.is_err() {
            return Err(Status::unavailable("the replica has stopped"));
        }
        request.round_trip_us = self.link.round_trip().map_or(0, to_micros);
        let slot = self
            .stream
            .get_mut()
            .unwrap_or_else(|poisoned| poisoned.into_inner());
        let stream = slot.get_or_insert_with(|| Stream::open(&self.link));
        let result = stream.exchange(request, &self.link, self.interval).await;
        // Discard the stream after an error or a rejected heartbeat, so that the next heartbeat opens a new one. The
        // peer closes the stream after it rejects a heartbeat.
        if !matches!(result, Ok(Ok(_))) {
            *slot = None;
        }
        result
    }
}

impl Stream {
    fn open(link: &Arc<Link>) -> Stream {
        let (requests, queued) = mpsc::channel(MAX_UNANSWERED);
        let mut client = link.client();
        let call = async move {
            let response = client.append(ReceiverStream::new(queued)).await?;
            Ok::<_, Status>(response.into_inner())
        };
        Stream {
            requests,
            responses: call.try_flatten_stream().boxed(),
            unanswered: 0,
        }
    }

    fn push(&mut self, request: &Payload) -> Result<(), Status> {
        if self.unanswered >= MAX_UNANSWERED {
            return Err(Status::unavailable(
                "the peer does not respond to heartbeats",
            ));
        }
        // Ignore a send error: if the RPC has failed, the response stream returns the cause.
        self.requests.try_send(request.clone()).ok();
        self.unanswered += 1;
        Ok(())
    }

    async fn exchange(
        &mut self,
        request: Payload,
        link: &Link,
        interval: Duration,
    ) -> Result<AppendResult<Types>, Status> {
        let closed = || Status::unavailable("the peer closed the heartbeat stream");
        let mut late = self.unanswered;
        let sent = Instant::now();
        self.push(&request)?;
        let mut repeat = std::pin::pin!(tokio::time::sleep(interval));
        loop {
            let response = tokio::select! {
                biased;
                response = self.responses.next() => response.ok_or_else(closed)??,
                // Keep sending heartbeats while waiting for the response. Otherwise, a peer with a high round-trip time
                // or a slow disk would receive heartbeats too rarely and would start an election.
                () = &mut repeat => {
                    repeat.set(tokio::time::sleep(interval));
                    self.push(&request)?;
                    continue;
                }
            };
            self.unanswered = self.unanswered.saturating_sub(1);
            link.record_peer_report(&response);
            match (late, parse::<AppendResult<Types>>(&response)?) {
                (0, result) => {
                    link.record_round_trip(sent.elapsed());
                    return Ok(result);
                }
                (_, Ok(_)) => late -= 1,
                (_, Err(_)) => return Err(closed()),
            }
        }
    }
}
