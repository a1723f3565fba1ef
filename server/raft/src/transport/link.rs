//! A link is the HTTP/2 connection from this server to one Raft peer. It is established on demand and reused until it
//! fails.
//!
//! Links are used instead of tonic's `Channel` for three reasons. A connection attempt must continue when its caller is
//! cancelled. The backoff after a failed attempt must apply to all callers. Requests must not wait in an additional
//! queue.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::body::Body;
use trireme_backoff::exponential;
use trireme_proto::raft::Payload;
use trireme_proto::raft::raft_client::RaftClient;
use trireme_sync::lock;

use crate::fault_point::FaultPoint;
use crate::metrics;
use crate::transport::dial::Dial;
use crate::transport::round_trip::{RoundTrips, from_micros};
use crate::types::member::Member;
use crate::types::timing::Timing;

/// Initial backoff after a failed dial. It doubles with each further failure.
const INITIAL_DIAL_BACKOFF: Duration = Duration::from_millis(25);
/// Maximum dial backoff. After a peer recovers, the link reconnects within this time.
const MAX_DIAL_BACKOFF: Duration = Duration::from_millis(800);
/// The configured dial timeout is multiplied by this factor if the peer's RTT is unknown, or if the previous dial timed
/// out. The default then allows for a TCP and a TLS handshake at an RTT of 500 ms.
const UNKNOWN_RTT_DIAL_FACTOR: u32 = 4;
/// The number of round trips that are added to the dial and keep-alive timeouts: twice what a connection setup takes.
const TIMEOUT_ROUND_TRIPS: u32 = 4;
/// Number of consecutive dial failures after which the peer is logged as unreachable. This many failures take about one
/// second.
const FAILURES_BEFORE_WARNING: u32 = 4;
/// How long a failed dial counts as evidence that the peer is unreachable. It covers the slowest retry of a health check.
const DIAL_FAILURE_EXPIRY: Duration = Duration::from_secs(5);
/// Maximum size of a message between servers. The limit must allow for a batch of log entries in which one entry is
/// very large.
pub const MAX_MESSAGE_BYTES: usize = 64 << 20;
/// HTTP/2 flow-control window of a stream. The connection window is twice this size.
const WINDOW_BYTES: u32 = 4 << 20;
/// Keep-alive timeout of a snapshot connection. On a slow network, a ping waits behind megabytes of snapshot data.
const SNAPSHOT_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Error for a request that never left this server.
#[derive(Clone, Debug)]
pub struct NotSent(pub String);

impl fmt::Display for NotSent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "not sent: {}", self.0)
    }
}

impl Error for NotSent {}

/// The reason why a connection to a peer could not be established.
#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error("timed out connecting after {} ms", .0.as_millis())]
    TimedOut(Duration),
    #[error(transparent)]
    Dial(#[from] std::io::Error),
    #[error(transparent)]
    Handshake(#[from] hyper::Error),
}

/// The request header that holds the ID of the intended recipient. A different server may be listening at the
/// recipient's address. For example, a server may have rejoined with a wiped disk, under a new ID that the sender does
/// not know yet. If the new server responded in place of the old server, it could contradict the old server's votes and
/// acknowledgements.
pub const SERVER_ID_HEADER: &str = "trireme-server-id";
/// The request header that carries a cluster version number. The number identifies which version of the binary encoding
/// the message uses; see [`codec`](crate::protocol::codec). A missing header means version 1. This release encodes all
/// messages as version 1.
pub const ENCODING_VERSION_HEADER: &str = "trireme-level";
/// The gRPC status code with which a server rejects a peer's request without processing it. This happens if the request
/// is addressed to another server ID, or if it uses the encoding of a later release.
pub const REJECTED_CODE: tonic::Code = tonic::Code::FailedPrecondition;

/// Returns true if a failed call definitely was not processed by the peer.
pub fn not_sent(status: &tonic::Status) -> bool {
    if status.code() == REJECTED_CODE {
        return true;
    }
    let mut cause = status.source();
    while let Some(error) = cause {
        if error.is::<NotSent>() {
            return true;
        }
        cause = error.source();
    }
    false
}

/// This server's HTTP/2 connections (links) to its Raft peers, keyed by server ID and purpose.
pub struct Links {
    runtime: Handle,
    dial: Arc<dyn Dial>,
    timing: Timing,
    links: Mutex<BTreeMap<(u64, Purpose), Arc<Link>>>,
    pub round_trips: Arc<RoundTrips>,
    /// The highest commit index that this server has sent to a peer.
    pub announced_commit: AtomicU64,
    /// Notified when a follower reports that it cannot connect to this leader.
    pub reported_unreachable: Arc<Notify>,
}

/// The state of a peer, according to its last response to an append or a heartbeat. A peer responds only after it has
/// synced all entries that it has received, so a recent report also shows that its disk has not stalled.
#[derive(Clone, Copy, Debug)]
pub struct PeerReport {
    pub received: Instant,
    /// The peer's expected fsync latency, or `None` if its release does not report it.
    pub sync_latency: Option<Duration>,
    /// True if the peer fails to connect to this leader.
    pub is_leader_unreachable: bool,
}

/// The kind of traffic that a link carries. Snapshots use a separate connection so that they do not delay heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    Log,
    Snapshot,
    /// The connection of [`crate::reads::term_check`], which runs on the thread of its first user.
    TermCheck,
}

impl Links {
    pub fn new(dial: Arc<dyn Dial>, timing: Timing) -> Links {
        Links {
            runtime: Handle::current(),
            dial,
            timing,
            links: Mutex::default(),
            round_trips: Arc::default(),
            announced_commit: AtomicU64::new(0),
            reported_unreachable: Arc::default(),
        }
    }

    pub fn get(&self, id: u64, member: &Member, purpose: Purpose) -> Arc<Link> {
        let mut links = lock(&self.links);
        let link = links
            .entry((id, purpose))
            .or_insert_with(|| self.link(id, member, purpose));
        link.update_member(member);
        link.clone()
    }

    /// Returns the peers that have reported a full disk.
    pub fn peers_with_full_disk(&self) -> Vec<u64> {
        let links = lock(&self.links);
        let full = links
            .iter()
            .filter(|(_, link)| link.disk_full.load(Ordering::Acquire));
        full.map(|((id, _), _)| *id).collect()
    }

    /// Returns the last report of a peer.
    pub fn peer_report(&self, id: u64) -> Option<PeerReport> {
        let links = lock(&self.links);
        let link = links.get(&(id, Purpose::Log))?;
        lock(&link.state).peer_report
    }

    /// Returns true if the recent attempts to connect to a peer have all failed, including one that began after `since`.
    pub fn is_unreachable(&self, id: u64, since: Instant) -> bool {
        let links = lock(&self.links);
        let Some(link) = links.get(&(id, Purpose::Log)) else {
            return false;
        };
        let state = lock(&link.state);
        let is_recent = |at: Instant| at > since && at.elapsed() < DIAL_FAILURE_EXPIRY;
        state.failures >= FAILURES_BEFORE_WARNING && state.last_failure.is_some_and(is_recent)
    }

    fn link(&self, id: u64, member: &Member, purpose: Purpose) -> Arc<Link> {
        Arc::new(Link {
            id,
            purpose,
            runtime: match purpose {
                Purpose::TermCheck => Handle::current(),
                _ => self.runtime.clone(),
            },
            dial: self.dial.clone(),
            timing: self.timing.clone(),
            state: Mutex::new(State::of(member)),
            disk_full: AtomicBool::new(false),
            round_trips: self.round_trips.clone(),
            reported_unreachable: self.reported_unreachable.clone(),
        })
    }
}

type Sender = SendRequest<Body>;
type DialResult = Option<Result<Sender, NotSent>>;

pub struct Link {
    id: u64,
    purpose: Purpose,
    /// The runtime that drives the connection. A request from another runtime must not move the connection there, because
    /// heartbeats may share it.
    runtime: Handle,
    dial: Arc<dyn Dial>,
    timing: Timing,
    state: Mutex<State>,
    /// True if the peer has reported that it is short of disk space.
    disk_full: AtomicBool,
    round_trips: Arc<RoundTrips>,
    reported_unreachable: Arc<Notify>,
}

struct State {
    member: Member,
    sender: Option<Sender>,
    dialing: Option<watch::Receiver<DialResult>>,
    failures: u32,
    /// When the last failed dial began.
    last_failure: Option<Instant>,
    /// True if the warning that this peer is unreachable has already been logged for the current outage.
    is_reported: bool,
    not_before: Option<Instant>,
    /// True if the last dial timed out.
    has_timed_out: bool,
    peer_report: Option<PeerReport>,
}

impl State {
    fn of(member: &Member) -> State {
        State {
            member: member.clone(),
            sender: None,
            dialing: None,
            failures: 0,
            last_failure: None,
            is_reported: false,
            not_before: None,
            has_timed_out: false,
            peer_report: None,
        }
    }
}

impl Link {
    /// Updates the peer's address. If the peer's `Member` record has changed, the current connection is dropped.
    /// Callers that already hold this `Link` connect to the new address from then on.
    fn update_member(&self, member: &Member) {
        let mut state = lock(&self.state);
        if state.member != *member {
            *state = State::of(member);
        }
    }

    pub fn client(self: &Arc<Self>) -> RaftClient<Connection> {
        // HTTP/2 requires an authority, but this name is never resolved.
        let origin = http::Uri::from_static("http://peer");
        RaftClient::with_origin(Connection(self.clone()), origin)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Records the state of the peer from its response to an append or a heartbeat.
    pub fn record_peer_report(&self, response: &Payload) {
        self.disk_full.store(response.disk_full, Ordering::Release);
        lock(&self.state).peer_report = Some(PeerReport {
            received: Instant::now(),
            sync_latency: from_micros(response.sync_latency_us),
            is_leader_unreachable: response.leader_unreachable,
        });
        if response.leader_unreachable {
            self.reported_unreachable.notify_one();
        }
    }

    pub fn record_round_trip(&self, sample: Duration) {
        self.round_trips.record(self.id, sample);
        metrics::ROUND_TRIP.observe(&metrics::peer(self.id), sample.as_secs_f64());
    }

    pub fn round_trip(&self) -> Option<Duration> {
        self.round_trips.measured(self.id)
    }

    pub fn is_connected(&self) -> bool {
        let state = lock(&self.state);
        state
            .sender
            .as_ref()
            .is_some_and(|sender| !sender.is_closed())
    }

    /// Returns the timeout of the next connection attempt.
    pub fn dial_timeout(&self) -> Duration {
        let configured = Duration::from_millis(self.timing.dial_ms);
        if FaultPoint::IgnoreRoundTrip.fires() {
            return configured;
        }
        let round_trip = self.round_trips.bounded(self.id);
        let factor = match round_trip.is_none() || lock(&self.state).has_timed_out {
            true => UNKNOWN_RTT_DIAL_FACTOR,
            false => 1,
        };
        factor * configured + TIMEOUT_ROUND_TRIPS * round_trip.unwrap_or_default()
    }

    async fn sender(self: &Arc<Self>) -> Result<Sender, NotSent> {
        let mut dialing = {
            let mut state = lock(&self.state);
            if let Some(sender) = &state.sender {
                if !sender.is_closed() {
                    return Ok(sender.clone());
                }
                state.sender = None;
            }
            match &state.dialing {
                Some(dialing) => dialing.clone(),
                None => {
                    if state
                        .not_before
                        .is_some_and(|moment| Instant::now() < moment)
                    {
                        return Err(NotSent(format!(
                            "server {} is unreachable; backing off before the next dial",
                            self.id
                        )));
                    }
                    let (result_sender, dialing) = watch::channel(None);
                    state.dialing = Some(dialing.clone());
                    self.runtime.spawn(self.clone().connect(result_sender));
                    dialing
                }
            }
        };

        let cancelled = || NotSent("the connection attempt to the peer was cancelled".into());
        let dialed = dialing
            .wait_for(Option::is_some)
            .await
            .map_err(|_| cancelled())?;
        dialed.clone().unwrap_or_else(|| Err(cancelled()))
    }

    /// Dials the peer, with a timeout, and publishes the result.
    async fn connect(self: Arc<Self>, result_sender: watch::Sender<DialResult>) {
        let start = Instant::now();
        let limit = self.dial_timeout();
        let member = lock(&self.state).member.clone();
        let result = tokio::time::timeout(limit, self.handshake(&member)).await;
        let has_timed_out = result.is_err();
        let result = result.unwrap_or(Err(ConnectError::TimedOut(limit)));
        let result = result.map_err(|error| NotSent(format!("server {}: {error}", self.id)));
        {
            let mut state = lock(&self.state);
            if state.member != member {
                // The peer's address changed during the dial, so the result does not apply.
                drop(state);
                result_sender.send_replace(Some(Err(NotSent(format!(
                    "the address of server {} has changed",
                    self.id
                )))));
                return;
            }
            state.dialing = None;
            metrics::SEND_FAILURES.add(&metrics::peer(self.id), result.is_err().into());
            state.has_timed_out = has_timed_out;
            match &result {
                Ok(sender) => {
                    if state.is_reported {
                        tracing::info!(server = %member, "peer is reachable again");
                    }
                    state.is_reported = false;
                    state.sender = Some(sender.clone());
                    state.failures = 0;
                    state.not_before = None;
                }
                Err(NotSent(error)) => {
                    // Log once per outage, and not at all if the peer was only briefly busy.
                    if state.failures == FAILURES_BEFORE_WARNING && !state.is_reported {
                        tracing::warn!(server = %member, %error, "peer is unreachable");
                        state.is_reported = true;
                    }
                    let backoff =
                        exponential(INITIAL_DIAL_BACKOFF, MAX_DIAL_BACKOFF, state.failures);
                    let backoff = backoff.as_millis() as u64;
                    let backoff = rand::random_range(backoff / 2..=backoff);
                    state.failures += 1;
                    state.last_failure = Some(start);
                    // Count the backoff from the start of the dial, so that a long dial timeout does not also delay
                    // the next attempt.
                    state.not_before = Some(start + Duration::from_millis(backoff));
                }
            }
        }
        result_sender.send_replace(Some(result));
    }

    async fn handshake(&self, member: &Member) -> Result<Sender, ConnectError> {
        let start = Instant::now();
        let stream = self.dial.dial(self.id, member).await?;
        let keep_alive = Duration::from_millis(self.timing.keep_alive_ms);

        // The TCP and TLS handshakes took two round trips, which gives an estimate for a peer that has none yet.
        let round_trip = self.round_trips.bounded(self.id);
        let round_trip = round_trip.unwrap_or_else(|| start.elapsed() / 2);
        let (sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(2 * WINDOW_BYTES)
            .keep_alive_interval(keep_alive)
            .keep_alive_timeout(match self.purpose {
                Purpose::Log | Purpose::TermCheck => keep_alive + TIMEOUT_ROUND_TRIPS * round_trip,
                Purpose::Snapshot => keep_alive.max(SNAPSHOT_KEEP_ALIVE_TIMEOUT),
            })
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(stream))
            .await?;

        // Drive the HTTP/2 connection in a background task. The task exits when the connection fails or the last
        // request sender is dropped.
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "connection to a peer closed");
            }
        });
        Ok(sender)
    }
}

/// The HTTP service through which tonic's client sends requests over a [`Link`].
#[derive(Clone)]
pub struct Connection(Arc<Link>);

impl tower_service::Service<http::Request<Body>> for Connection {
    type Response = http::Response<hyper::body::Incoming>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        let link = self.0.clone();
        request
            .headers_mut()
            .insert(SERVER_ID_HEADER, link.id.into());
        Box::pin(async move {
            let mut sender = link.sender().await?;
            if let Err(error) = sender.ready().await {
                return Err(Box::new(NotSent(error.to_string())) as Self::Error);
            }
            Ok(sender.send_request(request).await?)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};

    use super::*;
    use crate::transport::dial::Dialing;

    struct FailingDial;

    impl Dial for FailingDial {
        fn dial(&self, _id: u64, _member: &Member) -> Dialing {
            Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) })
        }
    }

    /// A dialer whose connection setup takes 400 ms, as TCP and TLS do at an RTT of 200 ms.
    struct DistantDial;

    impl Dial for DistantDial {
        fn dial(&self, _id: u64, _member: &Member) -> Dialing {
            Box::pin(async {
                tokio::time::sleep(Duration::from_millis(400)).await;
                let (near, mut far) = tokio::io::duplex(1 << 10);
                tokio::spawn(
                    async move { tokio::io::copy(&mut far, &mut tokio::io::sink()).await },
                );
                Ok(Box::new(near) as Box<dyn crate::transport::dial::PeerStream>)
            })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dial_timeout_adapts_to_a_distant_peer() {
        let links = Links::new(Arc::new(DistantDial), Timing::default());
        let link = |id| links.get(id, &Member::default(), Purpose::Log);
        assert!(link(1).sender().await.is_ok(), "unknown RTT");
        link(2).record_round_trip(Duration::from_millis(200));
        assert!(link(2).sender().await.is_ok(), "known RTT");
        link(3).record_round_trip(Duration::from_millis(1));
        assert!(link(3).sender().await.is_err(), "outdated RTT");
        assert!(link(3).sender().await.is_ok(), "after a timeout");
    }

    #[derive(Clone, Default)]
    struct LogCapture(Arc<Mutex<Vec<u8>>>);

    impl Write for LogCapture {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0
                .lock()
                .expect("the lock is not poisoned")
                .write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_peer_is_logged_once_in_an_hour() {
        let logs = LogCapture::default();
        let to = logs.clone();
        let log = tracing_subscriber::fmt().with_writer(move || to.clone());
        let _log = tracing::subscriber::set_default(log.finish());
        let timing = Timing::default();
        let links = Links::new(Arc::new(FailingDial), timing.clone());
        let member = Member {
            name: "server-2".into(),
            ..Member::default()
        };
        let link = links.get(2, &member, Purpose::Log);
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(3600) {
            assert!(link.sender().await.is_err());
            tokio::time::sleep(Duration::from_millis(timing.heartbeat_ms)).await;
        }
        assert!(
            lock(&link.state).failures > 1000,
            "the peer should have been redialled throughout"
        );
        let logs = String::from_utf8(logs.0.lock().expect("the lock is not poisoned").clone())
            .expect("text");
        assert_eq!(logs.lines().count(), 1, "{logs}");
        assert!(
            logs.contains("unreachable") && logs.contains("server-2"),
            "{logs}"
        );
    }
}
