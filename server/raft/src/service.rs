//! The Raft gRPC service that a server provides to its peers.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{self, Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use trireme_proto::raft::raft_server::{Raft, RaftServer};
use trireme_proto::raft::{
    CompareReply, CompareRequest, DescribeRequest, Description, Payload, Payloads,
    QuarantineRequest, SnapshotChunk, SnapshotOffer, SnapshotProgress,
};
use trireme_state::ClusterVersion;

use crate::cluster_version::Release;
use crate::describe;
use crate::dial::{PeerStream, buffered};
use crate::election::LeaderStream;
use crate::entry::Types;
use crate::link::{ENCODING_VERSION_HEADER, MAX_MESSAGE_BYTES, REJECTED_CODE, SERVER_ID_HEADER};
use crate::message::{ChangeMessage, ProposeMessage, parse, payload};
use crate::replica::Core;
use crate::round_trip::to_micros;
use crate::snapshot::receive::truncated;

/// The Raft service of one replica. Mount it only on a listener that is restricted to peers.
pub struct RaftService {
    core: Arc<Core>,
}

impl RaftService {
    pub(crate) fn server(core: Arc<Core>) -> RaftServer<RaftService> {
        RaftServer::new(RaftService { core })
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }
}

impl RaftService {
    /// Checks the headers of a peer's request. The request is rejected if it uses the encoding of a later release. It
    /// is also rejected if it is addressed to a different server ID, such as that of a server that previously had this
    /// address. Older releases do not send the server ID header, and their requests are accepted.
    fn check_headers<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.check_in_service()?;
        let encoding_version = request.metadata().get(ENCODING_VERSION_HEADER);
        let encoding_version = encoding_version.map(|version| {
            version
                .to_str()
                .ok()
                .and_then(|version| version.parse().ok())
        });
        if let Some(version) = encoding_version {
            self.check_cluster_version(version, "a message")?;
        }
        let Some(recipient) = request.metadata().get(SERVER_ID_HEADER) else {
            return match self.core.requires_recipient.load(Ordering::Acquire) {
                true => Err(Status::new(REJECTED_CODE, "the request names no recipient")),
                false => Ok(()),
            };
        };
        let id = self.core.id.to_string();
        if recipient.as_bytes() == id.as_bytes() {
            return Ok(());
        }
        let recipient = String::from_utf8_lossy(recipient.as_bytes());
        let message =
            format!("the request is addressed to server {recipient:?}, but this is server {id}");
        Err(Status::new(REJECTED_CODE, message))
    }

    /// Rejects all requests once this replica has been quarantined, so that it does not vote while Raft is stopping.
    fn check_in_service(&self) -> Result<(), Status> {
        match self.core.damage.borrow().is_some() {
            true => Err(Status::new(REJECTED_CODE, "the server's store is damaged")),
            false => Ok(()),
        }
    }

    /// Rejects an RPC that Trireme's first release does not have, if this replica emulates that release.
    fn check_implemented(&self) -> Result<(), Status> {
        match self.core.timing.release {
            Release::First => Err(Status::unimplemented("")),
            _ => Ok(()),
        }
    }

    /// Rejects a cluster version that this release does not support, or that could not be parsed (`None`).
    fn check_cluster_version(
        &self,
        version: Option<ClusterVersion>,
        description: &str,
    ) -> Result<(), Status> {
        let max_version = self.core.timing.release.max_cluster_version();
        if version.is_some_and(|version| version <= max_version) {
            return Ok(());
        }
        let version = version.map_or("unknown".to_owned(), |version| version.to_string());
        let message = format!(
            "received {description} from a later release (cluster version {version}): server {} runs trireme {}, which \
             supports cluster versions up to {max_version}",
            self.core.id,
            env!("CARGO_PKG_VERSION")
        );
        Err(Status::new(REJECTED_CODE, message))
    }
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

type RpcResult = Result<Response<Payload>, Status>;

#[tonic::async_trait]
impl Raft for RaftService {
    type AppendStream = Pin<Box<dyn Stream<Item = Result<Payload, Status>> + Send>>;
    type TermStream = Self::AppendStream;

    async fn vote(&self, request: Request<Payload>) -> RpcResult {
        self.check_headers(&request)?;
        let response = self.core.handle_vote(parse(request.get_ref())?).await;
        Ok(Response::new(payload(&response.map_err(internal)?)))
    }

    async fn transfer_leader(&self, request: Request<Payload>) -> RpcResult {
        self.check_headers(&request)?;
        let message: TransferLeaderRequest<Types> = parse(request.get_ref())?;
        let term = message.from_leader().leader_id.term;
        self.core.election.record_transfer(term);
        let response = self
            .core
            .raft
            .handle_transfer_leader(message)
            .await
            .map_err(internal)?;
        Ok(Response::new(payload(&response)))
    }

    async fn append(
        &self,
        request: Request<Streaming<Payload>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        self.check_headers(&request)?;
        let core = self.core.clone();
        let rejected = Arc::new(AtomicBool::new(false));
        let reject = rejected.clone();
        let mut leader = LeaderStream::new(core.clone());
        let requests = request.into_inner().scan((), move |(), message| {
            let round_trip_us = message.as_ref().map_or(0, |it| it.round_trip_us);
            let message =
                message.and_then(|message| parse::<AppendEntriesRequest<Types>>(&message));
            let accepted = match message {
                Ok(message) if core.space.critical() && !message.entries.is_empty() => {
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

        let space = self.core.space.clone();
        let syncs = self.core.log.syncs.clone();
        let responses = self.core.raft.stream_append(requests).map(move |response| {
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
        let responses = responses.chain(rejection.filter_map(std::future::ready));
        Ok(Response::new(Box::pin(responses)))
    }

    async fn install_snapshot(&self, request: Request<Streaming<SnapshotChunk>>) -> RpcResult {
        self.check_headers(&request)?;
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.ok_or_else(truncated)?;
        self.check_cluster_version(Some(first.level), "a snapshot")?;
        let response = self.core.receive_snapshot(first, chunks).await?;
        Ok(Response::new(response))
    }

    async fn prepare_snapshot(
        &self,
        request: Request<SnapshotOffer>,
    ) -> Result<Response<SnapshotProgress>, Status> {
        self.check_headers(&request)?;
        self.check_implemented()?;
        self.check_cluster_version(Some(request.get_ref().level), "a snapshot")?;
        let progress = self.core.prepare_snapshot(request.into_inner()).await?;
        Ok(Response::new(progress))
    }

    async fn propose(&self, request: Request<Payload>) -> RpcResult {
        self.check_headers(&request)?;
        let message: ProposeMessage = parse(request.get_ref())?;
        let response = self.core.propose_as_leader(message.command).await;
        Ok(Response::new(payload(&response)))
    }

    async fn propose_all(&self, request: Request<Payloads>) -> Result<Response<Payloads>, Status> {
        self.check_headers(&request)?;
        self.check_implemented()?;
        let messages = request.get_ref().all.iter().map(parse::<ProposeMessage>);
        let messages = messages.collect::<Result<Vec<_>, _>>()?.into_iter();
        let responses = join_all(messages.map(|it| self.core.propose_as_leader(it.command))).await;
        let all = responses.iter().map(payload).collect();
        Ok(Response::new(Payloads { all }))
    }

    async fn read_index(&self, request: Request<Payload>) -> RpcResult {
        self.check_headers(&request)?;
        let response = self.core.read_index_as_leader().await;
        Ok(Response::new(payload(&response)))
    }

    async fn term(
        &self,
        request: Request<Streaming<Payload>>,
    ) -> Result<Response<Self::TermStream>, Status> {
        self.check_headers(&request)?;
        self.check_implemented()?;
        let core = self.core.clone();
        let terms = request.into_inner().map(move |message| {
            message?;
            let stopped = || Status::unavailable("the replica has stopped");
            Ok(payload(&core.stored_term().ok_or_else(stopped)?))
        });
        Ok(Response::new(terms.boxed()))
    }

    async fn describe(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<Description>, Status> {
        self.check_headers(&request)?;
        self.check_implemented()?;
        let ready = self.core.prepare_for_version(request.get_ref().ready_for);
        ready.await.map_err(internal)?;
        Ok(Response::new(self.core.description()))
    }

    /// The recipient is not checked: any member can respond, and the caller may know this server by an earlier ID.
    async fn members(&self, _: Request<Payload>) -> RpcResult {
        self.check_in_service()?;
        self.check_implemented()?;
        let confirmed = self.core.read_barrier().await;
        confirmed.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(payload(&self.core.status().members)))
    }

    async fn compare(
        &self,
        request: Request<CompareRequest>,
    ) -> Result<Response<CompareReply>, Status> {
        self.check_headers(&request)?;
        self.check_implemented()?;
        self.core.health.observe(&request);
        Ok(Response::new(self.core.compare(request.into_inner()).await))
    }

    async fn quarantine(&self, request: Request<QuarantineRequest>) -> RpcResult {
        self.check_headers(&request)?;
        self.check_implemented()?;
        self.core.quarantine(request.into_inner().reason);
        Ok(Response::new(Payload::default()))
    }

    async fn change(&self, request: Request<Payload>) -> RpcResult {
        self.check_headers(&request)?;
        let message: ChangeMessage = parse(request.get_ref())?;
        let response = self.core.change_as_leader(message).await;
        Ok(Response::new(payload(&response)))
    }
}

/// A service for the Raft port: either a replica's [`RaftService`] or a damaged server's
/// [`RejectionService`](crate::repair::RejectionService).
pub trait PeerService:
    tower_service::Service<
        http::Request<hyper::body::Incoming>,
        Response = http::Response<tonic::body::Body>,
        Error = std::convert::Infallible,
        Future: Send + 'static,
    > + Clone
    + Send
    + 'static
{
}

impl PeerService for RaftServer<RaftService> {}
impl PeerService for crate::repair::RejectionService {}

/// Serves one connection from a peer until it ends or `stop` is cancelled.
pub async fn serve_connection<S: PeerStream>(
    service: impl PeerService,
    stream: S,
    stop: CancellationToken,
) {
    use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
    use hyper_util::service::TowerToHyperService;

    const KEEP_ALIVE: std::time::Duration = std::time::Duration::from_secs(10);

    let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        // Keep-alive pings detect a peer that lost power without closing the connection.
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(KEEP_ALIVE)
        .initial_stream_window_size(4 << 20)
        // Make the connection window as large as the sum of the windows of all 200 streams that hyper allows. Append
        // and snapshot streams that are waiting for the disk then cannot exhaust the connection window and block
        // heartbeats and votes.
        .initial_connection_window_size(200 * (4 << 20))
        // Use large HTTP/2 frames, because each frame needs a separate write to the connection.
        .max_frame_size(128 << 10)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));
    tokio::select! {
        () = stop.cancelled() => {}
        result = connection => {
            if let Err(error) = result {
                tracing::debug!(%error, "connection from a peer closed");
            }
        }
    }
}

/// Accepts peer connections on a TCP listener until `stop` is cancelled. Uses mTLS if a TLS configuration is given.
pub fn serve_listener(
    service: impl PeerService,
    listener: tokio::net::TcpListener,
    tls: Option<Arc<rustls::ServerConfig>>,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        /// Time for a new connection to complete the TLS handshake.
        const HANDSHAKE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
        /// Backoff after `accept` fails, for example when file descriptors run out.
        const ACCEPT_BACKOFF: std::time::Duration = std::time::Duration::from_millis(50);

        let acceptor = tls.map(tokio_rustls::TlsAcceptor::from);
        let connections = tokio_util::task::TaskTracker::new();
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => break,
                accepted = listener.accept() => accepted,
            };
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a peer connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            if let Err(error) = stream.set_nodelay(true) {
                tracing::debug!(%error, "failed to set TCP_NODELAY on a peer connection");
                continue;
            }
            let service = service.clone();
            let acceptor = acceptor.clone();
            let stop = stop.clone();
            connections.spawn(async move {
                let Some(acceptor) = acceptor else {
                    return serve_connection(service, stream, stop).await;
                };
                match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(buffered(stream)))
                    .await
                {
                    Ok(Ok(stream)) => serve_connection(service, stream, stop).await,
                    Ok(Err(error)) => tracing::debug!(%error, "TLS handshake with a peer failed"),
                    Err(_) => tracing::debug!("TLS handshake with a peer timed out"),
                }
            });
        }
        connections.close();
        connections.wait().await;
    })
}
