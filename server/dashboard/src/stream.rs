//! The telemetry stream of a proxy: receives its reports, and sends it subscription updates.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, try_unfold};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Extensions, Request, Response, Status, Streaming};
use trireme_envoy::envoy::config::core::v3::Node;
use trireme_proto_telemetry::node::{NodeId, workload_name};
use trireme_proto_telemetry::report::{
    PATH, Party, Report, ReportSubscription, SERVICE, truncated,
};

use crate::hub::{Hub, ProxyIdentity};

/// Maximum number of concurrent telemetry streams. xDS streams have the same limit.
const MAX_STREAMS: usize = 4096;
/// Maximum message size. The largest valid report is about 300 KB.
const MAX_REPORT_BYTES: usize = 1 << 20;
/// Timeout for the first message, in which a proxy identifies itself.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum age of a telemetry stream. The limit exists because the proxy's token is only checked when the stream opens.
/// A proxy closes its telemetry stream together with its xDS stream, so this limit is slightly longer than the maximum
/// age of an xDS stream, and the xDS stream normally ends first.
const MAX_AGE: Duration = Duration::from_secs(75 * 60);
/// Minimum interval between two telemetry reports from one proxy, so that no proxy can keep a server busy.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// A callback that checks whether the caller of a gRPC request may use the proxy identity (xDS `Node`) that it claims.
pub type Admit = Arc<dyn Fn(&Extensions, &Node) -> Result<(), Status> + Send + Sync>;

/// The gRPC service defined in [`trireme_proto_telemetry::report`].
#[derive(Clone)]
pub struct Reports {
    hub: Arc<Hub>,
    admit: Admit,
    streams: Arc<Semaphore>,
    shutdown: CancellationToken,
}

impl Reports {
    pub(crate) fn new(hub: Arc<Hub>, admit: Admit, shutdown: CancellationToken) -> Reports {
        let streams = Arc::new(Semaphore::new(MAX_STREAMS));
        Reports {
            hub,
            admit,
            streams,
            shutdown,
        }
    }

    async fn open(self, request: Request<Streaming<Report>>) -> Result<ReportStream, Status> {
        let (_, extensions, mut reports) = request.into_parts();
        let first = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, reports.message()).await;
        let node = first.unwrap_or(Ok(None))?.and_then(|first| first.node);
        let node = node.ok_or_else(|| {
            Status::invalid_argument(
                "the first telemetry report on a stream must include the proxy's xDS node identity",
            )
        })?;
        (self.admit)(&extensions, &node)?;

        let id = node.id.parse::<NodeId>();
        let id = id.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let slot = self.streams.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "too many proxies are reporting to this server (limit {MAX_STREAMS})"
            ))
        })?;
        let name = truncated(workload_name(&node).unwrap_or(&id.pod)).to_owned();
        let member = ProxyIdentity {
            workload: Party {
                namespace: id.namespace,
                name,
            },
            pod: truncated(&id.pod).to_owned(),
        };

        let mut changes = self.hub.subscription_changes.subscribe();
        changes.mark_changed();
        Ok(ReportStream {
            member: self.hub.join(member),
            service: self,
            reports,
            changes,
            sent: ReportSubscription::default(),
            expires: Instant::now() + MAX_AGE,
            _slot: slot,
        })
    }
}

struct ReportStream {
    service: Reports,
    member: Arc<ProxyIdentity>,
    reports: Streaming<Report>,
    changes: watch::Receiver<()>,
    sent: ReportSubscription,
    expires: Instant,
    _slot: OwnedSemaphorePermit,
}

impl ReportStream {
    /// Processes a proxy's telemetry reports until its subscription (the telemetry that the server requests from it)
    /// changes. Returns the new subscription.
    async fn next(mut self) -> Result<Option<(ReportSubscription, ReportStream)>, Status> {
        let subscription = loop {
            tokio::select! {
                () = self.service.shutdown.cancelled() => return Ok(None),
                () = tokio::time::sleep_until(self.expires) => return Ok(None),
                Ok(()) = self.changes.changed() => {
                    let subscription = self.service.hub.subscription(&self.member);
                    if subscription != self.sent {
                        break subscription;
                    }
                }
                report = self.reports.message() => {
                    let Some(report) = report? else { return Ok(None) };
                    self.service.hub.ingest(&self.member, report);
                    tokio::time::sleep(MIN_REPORT_INTERVAL).await;
                }
            }
        };
        self.sent = subscription.clone();
        Ok(Some((subscription, self)))
    }
}

struct Method(Reports);

impl StreamingService<Report> for Method {
    type Response = ReportSubscription;
    type ResponseStream = BoxStream<'static, Result<ReportSubscription, Status>>;
    type Future = BoxFuture<'static, Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<Report>>) -> Self::Future {
        let opening = self.0.clone().open(request);
        Box::pin(async move {
            let subscriptions: Self::ResponseStream =
                Box::pin(try_unfold(opening.await?, ReportStream::next));
            Ok(Response::new(subscriptions))
        })
    }
}

impl NamedService for Reports {
    const NAME: &'static str = SERVICE;
}

impl tower_service::Service<http::Request<Body>> for Reports {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = Method(self.clone());
        Box::pin(async move {
            if request.uri().path() != PATH {
                return Ok(
                    Status::unimplemented(format!("unknown method; only {PATH} is served"))
                        .into_http(),
                );
            }
            let codec = tonic_prost::ProstCodec::<ReportSubscription, Report>::default();
            let mut grpc = Grpc::new(codec).max_decoding_message_size(MAX_REPORT_BYTES);
            Ok(grpc.streaming(method, request).await)
        })
    }
}
