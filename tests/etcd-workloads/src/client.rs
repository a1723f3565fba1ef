//! A small gRPC client for the etcd API. It never retries.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::{Stream, TryFutureExt, stream};
use hyper_util::rt::TokioIo;
use prost::Message;
use prost::bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::pb;

#[derive(Clone)]
pub struct Client(Channel);

macro_rules! methods {
    ($($name:ident $path:literal $request:ident -> $response:ident,)*) => {
        impl Client {
            $(pub async fn $name(&self, request: pb::$request) -> Result<pb::$response, Status> {
                self.call($path, request).await
            })*
        }
    };
}

methods! {
    range "/etcdserverpb.KV/Range" RangeRequest -> RangeResponse,
    put "/etcdserverpb.KV/Put" PutRequest -> PutResponse,
    delete "/etcdserverpb.KV/DeleteRange" DeleteRangeRequest -> DeleteRangeResponse,
    txn "/etcdserverpb.KV/Txn" TxnRequest -> TxnResponse,
    compact "/etcdserverpb.KV/Compact" CompactionRequest -> HeaderResponse,
    grant "/etcdserverpb.Lease/LeaseGrant" LeaseGrantRequest -> LeaseResponse,
    renew "/etcdserverpb.Lease/LeaseKeepAlive" LeaseId -> LeaseResponse,
    revoke "/etcdserverpb.Lease/LeaseRevoke" LeaseId -> HeaderResponse,
    lock "/v3lockpb.Lock/Lock" CampaignRequest -> LockResponse,
    unlock "/v3lockpb.Lock/Unlock" UnlockRequest -> HeaderResponse,
    status "/etcdserverpb.Maintenance/Status" Empty -> StatusResponse,
}

pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

pub fn get(key: impl Into<Bytes>) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.into(),
        ..Default::default()
    }
}

impl Client {
    /// Connects at the first call, and again after a failure.
    pub fn new<S, F>(dial: impl Fn() -> F + Send + 'static) -> Client
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        F: Future<Output = io::Result<S>> + Send + 'static,
    {
        Client(
            Endpoint::from_static("http://localhost").connect_with_connector_lazy(
                tower::service_fn(move |_| dial().map_ok(TokioIo::new)),
            ),
        )
    }

    pub fn with_tls(address: SocketAddr, tls: &rustls::ClientConfig) -> Client {
        let mut tls = tls.clone();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let connector = tokio_rustls::TlsConnector::from(Arc::new(tls));
        Client::new(move || {
            let connector = connector.clone();
            async move {
                let stream = tokio::net::TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                connector
                    .connect(address.ip().into(), tokio::io::BufReader::new(stream))
                    .await
            }
        })
    }

    pub async fn stream<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<R>, Status> {
        let mut grpc =
            tonic::client::Grpc::new(self.0.clone()).max_decoding_message_size(usize::MAX);
        grpc.ready()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc
            .streaming(
                Request::new(requests),
                PathAndQuery::from_static(path),
                ProstCodec::default(),
            )
            .await?
            .into_inner())
    }

    pub async fn call<Q: Message + 'static, R: Message + Default + 'static>(
        &self,
        path: &'static str,
        request: Q,
    ) -> Result<R, Status> {
        let mut responses = self.stream(path, stream::iter([request])).await?;
        let response = responses.message().await?;
        responses.trailers().await?;
        response.ok_or_else(|| Status::internal("the call ended without a response"))
    }

    /// Opens a stream with one watch, and waits until it has been created.
    pub async fn watch(
        &self,
        create: pb::WatchCreateRequest,
    ) -> Result<Streaming<pb::WatchResponse>, Status> {
        let request = pb::WatchRequest {
            action: Some(pb::watch_request::Action::CreateRequest(create)),
        };
        let mut responses = self
            .stream("/etcdserverpb.Watch/Watch", stream::iter([request]))
            .await?;
        let first: pb::WatchResponse = responses.message().await?.unwrap_or_default();
        if first.canceled {
            Err(Status::cancelled(first.cancel_reason))
        } else {
            Ok(responses)
        }
    }
}
