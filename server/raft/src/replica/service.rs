//! The Raft gRPC service that a server provides to its peers. It checks each request, and passes it to the component
//! that handles it.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{BoxStream, StreamExt};
use openraft::raft::TransferLeaderRequest;
use tonic::{Request, Response, Status, Streaming};
use trireme_proto::raft::raft_server::{Raft, RaftServer};
use trireme_proto::raft::{
    CompareReply, CompareRequest, DescribeRequest, Description, Payload, Payloads,
    QuarantineRequest, SnapshotChunk, SnapshotOffer, SnapshotProgress,
};

use crate::consensus::status::StatusReporter;
use crate::elections::leader_lease::LeaderLease;
use crate::integrity::divergence::UndecidedDivergence;
use crate::integrity::quarantine::{Quarantine, UNIQUE_WRITES_HEADER};
use crate::integrity::slice_hash::SliceHasher;
use crate::membership::changes::MembershipChanges;
use crate::membership::cluster_version::ClusterVersions;
use crate::protocol::entry::Types;
use crate::protocol::message::{ChangeMessage, ProposeMessage, internal, parse, payload};
use crate::reads::linearizable::LinearizableReads;
use crate::reads::term_check::TermCheck;
use crate::replica::request_guard::RequestGuard;
use crate::replication::append::AppendHandler;
use crate::replication::snapshot::receive::{SnapshotReceiver, truncated};
use crate::storage::key_space::KeySpace;
use crate::transport::link::MAX_MESSAGE_BYTES;
use crate::transport::listener::PeerService;
use crate::writes::propose::Proposer;

/// Returns the data that a server adds to its description. This crate does not interpret it.
pub type Details = Box<dyn Fn() -> Bytes + Send + Sync>;

/// Responds to the queries of other members. This crate interprets neither a query nor its response.
pub type QueryHandler =
    Box<dyn Fn(Bytes) -> BoxFuture<'static, Result<Bytes, Status>> + Send + Sync>;

/// The Raft service of one replica. Mount it only on a listener that is restricted to peers.
pub struct RaftService {
    pub(super) guard: RequestGuard,
    pub(super) status: Arc<StatusReporter>,
    pub(super) lease: Arc<LeaderLease>,
    pub(super) quarantine: Arc<Quarantine>,
    pub(super) divergence: Arc<UndecidedDivergence>,
    pub(super) slices: Arc<SliceHasher>,
    pub(super) appends: AppendHandler,
    pub(super) snapshots: Arc<SnapshotReceiver>,
    pub(super) term_check: Arc<TermCheck>,
    pub(super) reads: Arc<LinearizableReads>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) versions: Arc<ClusterVersions>,
    pub(super) membership: Arc<MembershipChanges>,
    pub(super) details: OnceLock<Details>,
    pub(super) query_handler: OnceLock<QueryHandler>,
}

impl RaftService {
    pub(super) async fn handle_query(&self, query: Bytes) -> Result<Bytes, Status> {
        let handler = self.query_handler.get();
        handler.ok_or_else(|| Status::unavailable("the server is starting"))?(query).await
    }

    pub(super) fn server(self: Arc<Self>) -> RaftServer<RaftService> {
        RaftServer::from_arc(self)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }
}

impl PeerService for RaftServer<RaftService> {}

type RpcResult = Result<Response<Payload>, Status>;

#[tonic::async_trait]
impl Raft for RaftService {
    type AppendStream = BoxStream<'static, Result<Payload, Status>>;
    type TermStream = Self::AppendStream;

    async fn vote(&self, request: Request<Payload>) -> RpcResult {
        self.guard.check_headers(&request)?;
        self.guard.check_can_follow()?;
        let response = self.lease.handle_vote(parse(request.get_ref())?).await;
        Ok(Response::new(payload(&response.map_err(internal)?)))
    }

    async fn transfer_leader(&self, request: Request<Payload>) -> RpcResult {
        self.guard.check_headers(&request)?;
        let message: TransferLeaderRequest<Types> = parse(request.get_ref())?;
        let response = self
            .lease
            .handle_transfer(message)
            .await
            .map_err(internal)?;
        Ok(Response::new(payload(&response)))
    }

    async fn append(
        &self,
        request: Request<Streaming<Payload>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        self.guard.check_headers(&request)?;
        self.guard.check_can_follow()?;
        let responses = self.appends.handle(request.into_inner());
        Ok(Response::new(responses))
    }

    async fn install_snapshot(&self, request: Request<Streaming<SnapshotChunk>>) -> RpcResult {
        self.guard.check_headers(&request)?;
        self.guard.check_can_follow()?;
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.ok_or_else(truncated)?;
        self.guard
            .check_cluster_version(Some(first.level), "a snapshot")?;
        let response = self.snapshots.receive(first, chunks).await?;
        Ok(Response::new(response))
    }

    async fn prepare_snapshot(
        &self,
        request: Request<SnapshotOffer>,
    ) -> Result<Response<SnapshotProgress>, Status> {
        self.guard.check_headers(&request)?;
        self.guard.check_implemented()?;
        self.guard
            .check_cluster_version(Some(request.get_ref().level), "a snapshot")?;
        let progress = self.snapshots.prepare(request.into_inner()).await?;
        Ok(Response::new(progress))
    }

    async fn propose(&self, request: Request<Payload>) -> RpcResult {
        self.guard.check_headers(&request)?;
        let message: ProposeMessage = parse(request.get_ref())?;
        let response = self.proposer.propose_as_leader(message.command).await;
        Ok(Response::new(payload(&response)))
    }

    async fn propose_all(&self, request: Request<Payloads>) -> Result<Response<Payloads>, Status> {
        self.guard.check_headers(&request)?;
        self.guard.check_implemented()?;
        let messages = request.get_ref().all.iter().map(parse::<ProposeMessage>);
        let messages = messages.collect::<Result<Vec<_>, _>>()?.into_iter();
        let responses =
            join_all(messages.map(|message| self.proposer.propose_as_leader(message.command)))
                .await;
        let all = responses.iter().map(payload).collect();
        Ok(Response::new(Payloads { all }))
    }

    async fn read_index(&self, request: Request<Payload>) -> RpcResult {
        self.guard.check_headers(&request)?;
        let response = self.reads.read_index_as_leader().await;
        Ok(Response::new(payload(&response)))
    }

    async fn term(
        &self,
        request: Request<Streaming<Payload>>,
    ) -> Result<Response<Self::TermStream>, Status> {
        self.guard.check_headers(&request)?;
        self.guard.check_implemented()?;
        let term_check = self.term_check.clone();
        let terms = request.into_inner().map(move |message| {
            message?;
            let stopped = || Status::unavailable("the replica has stopped");
            Ok(payload(&term_check.stored_term().ok_or_else(stopped)?))
        });
        Ok(Response::new(terms.boxed()))
    }

    async fn describe(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<Description>, Status> {
        self.guard.check_headers(&request)?;
        self.guard.check_implemented()?;
        let ready = self
            .versions
            .prepare_for_version(request.get_ref().ready_for);
        ready.await.map_err(internal)?;
        Ok(Response::new(Description {
            details: self
                .details
                .get()
                .map(|details| details())
                .unwrap_or_default(),
            ..self.versions.description()
        }))
    }

    async fn query(&self, request: Request<Payload>) -> RpcResult {
        self.guard.check_headers(&request)?;
        self.guard.check_implemented()?;
        Ok(Response::new(Payload {
            data: self.handle_query(request.into_inner().data).await?,
            ..Payload::default()
        }))
    }

    /// The recipient is not checked: any member can respond, and the caller may know this server by an earlier ID.
    async fn members(&self, _: Request<Payload>) -> RpcResult {
        self.guard.check_in_service()?;
        self.guard.check_implemented()?;
        let confirmed = self.reads.barrier(KeySpace::Cluster).await;
        confirmed.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(payload(&self.status.current().members)))
    }

    async fn compare(
        &self,
        request: Request<CompareRequest>,
    ) -> Result<Response<CompareReply>, Status> {
        self.guard.check_headers(&request)?;
        self.guard.check_implemented()?;
        self.divergence.observe(&request);
        Ok(Response::new(
            self.slices.compare(request.into_inner()).await,
        ))
    }

    async fn quarantine(&self, request: Request<QuarantineRequest>) -> RpcResult {
        self.guard.check_headers(&request)?;
        self.guard.check_implemented()?;
        let has_unique_writes = request.metadata().contains_key(UNIQUE_WRITES_HEADER);
        let reason = request.into_inner().reason;
        match has_unique_writes {
            true => self.quarantine.activate_with_unique_writes(reason),
            false => self.quarantine.activate(reason),
        }
        Ok(Response::new(Payload::default()))
    }

    async fn change(&self, request: Request<Payload>) -> RpcResult {
        self.guard.check_headers(&request)?;
        let message: ChangeMessage = parse(request.get_ref())?;
        let response = self.membership.change_as_leader(message).await;
        Ok(Response::new(payload(&response)))
    }
}
