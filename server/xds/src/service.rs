//! The gRPC aggregated discovery service (ADS). Each xDS stream keeps its own state. A stream only processes requests
//! and generates responses when the gRPC transport polls it for the next response.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use futures_util::stream::{Stream, unfold};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Extensions, Request, Status, Streaming};
use trireme_proxy_xds::Kind;
use trireme_proxy_xds::node::certificate_request;
use trireme_proxy_xds::pb::envoy::config::core::v3::{Node, node::UserAgentVersionType};
use trireme_proxy_xds::pb::envoy::service::discovery::v3 as discovery;
use trireme_proxy_xds::pb::envoy::service::discovery::v3::aggregated_discovery_service_server::{
    AggregatedDiscoveryService, AggregatedDiscoveryServiceServer,
};

use crate::clock_steps;
use crate::registry::{Registered, Registry, WorkloadStatus};
use crate::session::{Protocol, Response, Session, SessionError};
use crate::source::{Source, SourceError, Workload};

/// Maximum number of concurrent streams per server, equal to the API server's connection limit. A stream's state is a
/// few KB plus its subscriptions.
const MAX_STREAMS: usize = 4096;
/// Maximum size of a discovery request, which can list the name and version of every resource that the client has.
/// 10,000 resources with 100-byte names take 1.3 MB.
const MAX_REQUEST_BYTES: usize = 8 * 1024 * 1024;
/// Maximum stream lifetime. After this time, the client must reconnect and authenticate again with a valid token. Each
/// stream adds a jitter of up to `MAX_STREAM_AGE_JITTER_SECS`, so that clients do not all reconnect at once.
const MAX_STREAM_AGE: Duration = Duration::from_secs(3600);
const MAX_STREAM_AGE_JITTER_SECS: u64 = 600;

/// A callback that checks whether the caller may use the proxy identity (xDS `Node`) that it claims. The caller is
/// identified by the extensions of its gRPC request. The callback runs when a stream starts, and before each response
/// that contains secrets.
pub type Admit = Arc<dyn Fn(&Extensions, &Node) -> Result<(), Status> + Send + Sync>;

/// The aggregated discovery service (ADS).
#[derive(Clone)]
pub struct Ads {
    /// The control plane identifier sent in responses.
    pub server_name: Arc<str>,
    pub source: Arc<dyn Source>,
    pub admit: Admit,
    pub registry: Arc<Registry>,
    /// A token that the server cancels in order to close all xDS streams.
    pub closing: CancellationToken,
    streams: Arc<Semaphore>,
    /// Notified when the system clock is stepped. The first stream starts the monitoring.
    clock_steps: Arc<OnceLock<watch::Receiver<()>>>,
}

impl Ads {
    pub fn new(
        server_name: &str,
        source: Arc<dyn Source>,
        admit: Admit,
        registry: Arc<Registry>,
        closing: CancellationToken,
    ) -> Ads {
        Ads {
            server_name: server_name.into(),
            source,
            admit,
            registry,
            closing,
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
            clock_steps: Arc::default(),
        }
    }

    /// Converts this into a tonic gRPC service.
    pub fn into_service(self) -> AggregatedDiscoveryServiceServer<Ads> {
        AggregatedDiscoveryServiceServer::new(self)
            .max_decoding_message_size(MAX_REQUEST_BYTES)
            .max_encoding_message_size(usize::MAX)
    }

    async fn open<W: Wire>(
        &self,
        request: Request<Streaming<W::Request>>,
    ) -> Result<Responses<W>, Status> {
        let slot = self.streams.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "the server has reached its limit of {MAX_STREAMS} xDS streams"
            ))
        })?;
        let (_, extensions, requests) = request.into_parts();
        let preparing = self.closing.run_until_cancelled(self.source.prepare());
        preparing.await.ok_or_else(shutting_down)?;
        let mut clock_steps = self.clock_steps.get_or_init(clock_steps::monitor).clone();
        clock_steps.mark_unchanged();
        let stream = OpenStream::<W> {
            clock_steps,
            ads: self.clone(),
            requests,
            extensions,
            session: Session::new(W::PROTOCOL),
            connected: None,
            expires: Instant::now() + MAX_STREAM_AGE,
            certificate_requested: Instant::now(),
            ended: false,
            _slot: slot,
        };
        Ok(Box::pin(unfold(stream, OpenStream::step)))
    }
}

fn shutting_down() -> Status {
    Status::unavailable("the server is shutting down")
}

type Responses<W> = Pin<Box<dyn Stream<Item = Result<<W as Wire>::Response, Status>> + Send>>;

#[tonic::async_trait]
impl AggregatedDiscoveryService for Ads {
    type StreamAggregatedResourcesStream = Responses<StateOfTheWorld>;
    type DeltaAggregatedResourcesStream = Responses<Delta>;

    async fn stream_aggregated_resources(
        &self,
        request: Request<Streaming<discovery::DiscoveryRequest>>,
    ) -> Result<tonic::Response<Self::StreamAggregatedResourcesStream>, Status> {
        self.open::<StateOfTheWorld>(request)
            .await
            .map(tonic::Response::new)
    }

    async fn delta_aggregated_resources(
        &self,
        request: Request<Streaming<discovery::DeltaDiscoveryRequest>>,
    ) -> Result<tonic::Response<Self::DeltaAggregatedResourcesStream>, Status> {
        self.open::<Delta>(request).await.map(tonic::Response::new)
    }
}

/// The message types of an xDS protocol variant: state of the world or delta.
pub trait Wire: Send + 'static {
    const PROTOCOL: Protocol;
    type Request: Send + 'static;
    type Response: Send + 'static;

    fn node(request: &Self::Request) -> Option<&Node>;
    fn handle(session: &mut Session, request: &Self::Request) -> Result<(), SessionError>;
    fn response(response: Response, server: &str) -> Self::Response;
}

pub struct StateOfTheWorld;

impl Wire for StateOfTheWorld {
    const PROTOCOL: Protocol = Protocol::StateOfTheWorld;
    type Request = discovery::DiscoveryRequest;
    type Response = discovery::DiscoveryResponse;

    fn node(request: &Self::Request) -> Option<&Node> {
        request.node.as_ref()
    }

    fn handle(session: &mut Session, request: &Self::Request) -> Result<(), SessionError> {
        session.on_request(request)
    }

    fn response(response: Response, server: &str) -> Self::Response {
        response.into_state_of_the_world(server)
    }
}

pub struct Delta;

impl Wire for Delta {
    const PROTOCOL: Protocol = Protocol::Delta;
    type Request = discovery::DeltaDiscoveryRequest;
    type Response = discovery::DeltaDiscoveryResponse;

    fn node(request: &Self::Request) -> Option<&Node> {
        request.node.as_ref()
    }

    fn handle(session: &mut Session, request: &Self::Request) -> Result<(), SessionError> {
        session.on_delta(request)
    }

    fn response(response: Response, server: &str) -> Self::Response {
        response.into_delta(server)
    }
}

/// The state that an xDS stream has once its first request has identified the proxy (the xDS `Node`).
struct Connected {
    node: Node,
    workload: Arc<dyn Workload>,
    changes: watch::Receiver<u64>,
    registered: Registered,
}

struct OpenStream<W: Wire> {
    ads: Ads,
    requests: Streaming<W::Request>,
    extensions: Extensions,
    session: Session,
    connected: Option<Connected>,
    /// When the client last requested a certificate.
    certificate_requested: Instant,
    expires: Instant,
    clock_steps: watch::Receiver<()>,
    ended: bool,
    _slot: OwnedSemaphorePermit,
}

impl<W: Wire> OpenStream<W> {
    /// Returns the next response. A response is generated only when the transport polls the stream, so no work is done
    /// for a client that is not reading.
    async fn step(mut self) -> Option<(Result<W::Response, Status>, Self)> {
        if self.ended {
            return None;
        }
        loop {
            if let Some(response) = self.next_response() {
                // Check authorization again before sending secrets. Since the stream started, the client's token may
                // have expired, or its pod or service account may have been deleted.
                if response.kind == Kind::Secret
                    && let Some(connected) = &self.connected
                    && let Err(failure) = (self.ads.admit)(&self.extensions, &connected.node)
                {
                    self.ended = true;
                    return Some((Err(failure), self));
                }
                let response = W::response(response, &self.ads.server_name);
                return Some((Ok(response), self));
            }

            let connected = self.connected.as_ref();
            let lifetime =
                connected.and_then(|connected| connected.workload.certificate_lifetime());
            // The Trireme proxy renews its certificate after half of the certificate's lifetime. Disconnect a client
            // that has not renewed after two thirds of the lifetime, so that it reconnects and fetches a new
            // certificate.
            let deadline = lifetime.map_or(self.expires, |lifetime| {
                self.certificate_requested + lifetime * 2 / 3
            });
            let changed = async {
                match &mut self.connected {
                    Some(connected) => connected.changes.changed().await.is_ok(),
                    None => std::future::pending().await,
                }
            };

            let failure = tokio::select! {
                request = self.requests.message() => match request {
                    Ok(Some(request)) => self.handle_request(&request).err(),
                    Ok(None) | Err(_) => return None,
                },
                is_open = changed => (!is_open).then(|| Status::unavailable("the xDS configuration source has shut down")),
                () = tokio::time::sleep_until(self.expires.min(deadline)) => Some(Status::unavailable(
                    "the stream has reached its maximum age; reconnect to authenticate again",
                )),
                Ok(()) = self.clock_steps.changed() => Some(Status::unavailable(
                    "the server's clock was changed; reconnect to get a new certificate",
                )),
                () = self.ads.closing.cancelled() => Some(shutting_down()),
            };
            if let Some(failure) = failure {
                self.ended = true;
                return Some((Err(failure), self));
            }
        }
    }

    fn next_response(&mut self) -> Option<Response> {
        let connected = self.connected.as_mut()?;
        connected.changes.borrow_and_update();
        let mut response = None;
        let session = &mut self.session;
        connected
            .workload
            .with_view(&mut |view| response = session.next(view));
        if response.is_some() {
            connected.registered.update(self.session.status());
        }
        response
    }

    fn handle_request(&mut self, request: &W::Request) -> Result<(), Status> {
        match &self.connected {
            None => self.connect(W::node(request))?,
            Some(connected) => {
                if let Some(csr) = W::node(request).and_then(certificate_request) {
                    (self.ads.admit)(&self.extensions, &connected.node)?;
                    connected.workload.renew(csr);
                    self.certificate_requested = Instant::now();
                }
            }
        }
        W::handle(&mut self.session, request).map_err(|error| match error {
            SessionError::TooManyNames { .. } => Status::resource_exhausted(error.to_string()),
            SessionError::Nonce(_) => Status::invalid_argument(error.to_string()),
        })?;
        if let Some(connected) = &self.connected {
            connected.registered.update(self.session.status());
        }
        Ok(())
    }

    fn connect(&mut self, node: Option<&Node>) -> Result<(), Status> {
        let node = node.ok_or_else(|| {
            Status::invalid_argument(
                "the first request on an xDS stream must include the node field",
            )
        })?;
        (self.ads.admit)(&self.extensions, node)?;

        let workload = self
            .ads
            .source
            .workload_for(node, &self.extensions)
            .map_err(|error| match error {
                SourceError::Node(_) => Status::invalid_argument(error.to_string()),
                SourceError::NotReady(_) => Status::unavailable(error.to_string()),
            })?;
        let registered = self.ads.registry.register(WorkloadStatus {
            node_id: node.id.clone(),
            protocol: W::PROTOCOL,
            user_agent: user_agent(node),
            connected: SystemTime::now(),
            kinds: Vec::new(),
        });
        self.expires += Duration::from_secs(registered.id() % MAX_STREAM_AGE_JITTER_SECS);

        let changes = workload.changes();
        self.connected = Some(Connected {
            node: node.clone(),
            workload,
            changes,
            registered,
        });
        tracing::debug!(
            node = node.id,
            protocol = W::PROTOCOL.as_str(),
            "workload connected"
        );
        Ok(())
    }
}

fn user_agent(node: &Node) -> String {
    let version = match &node.user_agent_version_type {
        Some(UserAgentVersionType::UserAgentVersion(version)) => version.clone(),
        Some(UserAgentVersionType::UserAgentBuildVersion(build)) => match &build.version {
            Some(version) => format!(
                "{}.{}.{}",
                version.major_number, version.minor_number, version.patch
            ),
            None => String::new(),
        },
        None => String::new(),
    };
    format!("{} {version}", node.user_agent_name)
        .trim()
        .to_owned()
}
