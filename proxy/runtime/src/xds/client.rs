//! The incremental (delta) xDS stream: subscribes to resources, ACKs or NACKs each response, and fails over to another
//! server when the stream breaks. The accepted configuration stays active during a failover.
//!
//! On each new stream, the client generates a private key and requests a workload certificate for it. The client renews
//! the certificate after half of the certificate's lifetime.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use thiserror::Error;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trireme_backoff::Backoff;
use trireme_http_codec::h2;
use trireme_proxy_core::config::{SecretSource, UpstreamTls, ValidationContext};
use trireme_proxy_core::planted::{self, Bug};
use trireme_proxy_xds::parse::{self, Parsed, SecretContent};
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_proxy_xds::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
use trireme_proxy_xds::{Kind, node, pb};

use super::assemble::ResourceStore;
use super::servers::{PROBE_TIMEOUT, Servers, Target};
use crate::grpc::{self, Requests, Responses, StreamError};
use crate::identity::{self, PendingKey};
use crate::net::Net;
use crate::pool::Dialer;
use crate::shared::Shared;
use crate::telemetry::reporting;
use crate::tls;

const PATH: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";
/// Timeout for connecting to a server. When it expires, the next server is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Initial backoff after all servers have failed. It doubles after each failure.
const MIN_BACKOFF: Duration = Duration::from_millis(25);
/// Maximum reconnect backoff. It bounds how long a proxy takes to reconnect after the control plane has recovered.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// Envoy's initial fetch timeout. When the timeout expires, resources stop waiting for their dependencies. A cluster
/// that has not received its endpoints becomes active without endpoints. A listener that has not received its routes
/// responds with 404.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a certificate renewal. Servers of older releases issue only one certificate per stream and do not answer
/// a renewal request. When this timeout expires, the client therefore opens a new stream to get a new certificate.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);
/// A stream that lasts this long counts as healthy and resets the backoff.
const HEALTHY_STREAM_DURATION: Duration = Duration::from_secs(10);
/// HTTP/2 keepalive interval and timeout for the connection to a server.
const KEEPALIVE: Duration = Duration::from_secs(5);
/// Maximum number of errors in one NACK. The limit keeps the NACK message readable.
const MAX_ERRORS: usize = 16;
/// The gRPC status INVALID_ARGUMENT, used in a NACK.
const INVALID_ARGUMENT: i32 = 3;

/// Settings of the xDS client.
#[derive(Clone, Debug)]
pub struct Options {
    /// Servers as `host:port`, in order of preference.
    pub servers: Vec<String>,
    /// CA bundle file that verifies the servers' certificates. `None` disables TLS.
    pub ca_file: Option<PathBuf>,
    /// Name expected in the servers' certificates. Defaults to the server's host.
    pub server_name: Option<String>,
    /// Token file. It is read again for each stream because the token is rotated.
    pub token: Option<PathBuf>,
    /// The xDS node that identifies this proxy.
    pub node: Node,
}

/// The reason that a server could not be used.
#[derive(Debug, Error)]
pub(super) enum ConnectError {
    #[error("{0:?} is not host:port")]
    Address(String),
    #[error("failed to resolve the server's address: {0}")]
    Resolve(std::io::Error),
    #[error("{0}")]
    Tls(#[from] tls::TlsError),
    #[error("{0}")]
    Dial(#[from] crate::pool::PoolError),
    #[error("failed to generate a private key: {0}")]
    Key(#[from] rcgen::Error),
    #[error("failed to read the token {file}: {error}")]
    Token { file: String, error: std::io::Error },
    #[error("{0}")]
    Stream(#[from] StreamError),
}

struct Client {
    shared: Arc<Shared>,
    net: Rc<dyn Net>,
    options: Rc<Options>,
    servers: Rc<Servers>,
    resources: ResourceStore,
    versions: BTreeMap<(Kind, Arc<str>), String>,
    subscribed: BTreeMap<Kind, BTreeSet<Arc<str>>>,
    /// For each missing resource, the time at which the client started to wait for it.
    missing_since: BTreeMap<(Kind, Arc<str>), Instant>,
    /// True once an LDS response has been accepted. The response may contain no listeners, if the proxy is a gateway
    /// that has no configuration yet.
    listeners_received: bool,
    /// Time at which to renew the certificate that was issued on this stream.
    renewal: Option<Instant>,
    /// True while a renewal is pending. The `renewal` field then holds the deadline of that renewal.
    renewing: bool,
}

/// Runs the xDS client, which receives configuration updates indefinitely. It connects only to the servers in `options`
/// and does not discover other control plane servers.
pub async fn run(shared: Arc<Shared>, net: Rc<dyn Net>, options: Options) {
    let options = Rc::new(options);
    let servers = Servers::new(net.clone(), options.clone(), None, None);
    run_on(shared, net, options, Rc::new(servers)).await;
}

/// Runs the xDS client like [`run`], but also discovers the other control plane servers. The client fails over to one
/// of them if the current server loses quorum. The list of servers is saved in `state_file`, so that it survives
/// restarts.
pub async fn run_tracking_members(
    shared: Arc<Shared>,
    net: Rc<dyn Net>,
    options: Options,
    state_file: Option<PathBuf>,
) {
    let options = Rc::new(options);
    let seed = shared.random_u64().to_le_bytes()[0];
    let servers = Servers::new(net.clone(), options.clone(), Some(seed), state_file);
    run_on(shared, net, options, Rc::new(servers)).await;
}

async fn run_on(shared: Arc<Shared>, net: Rc<dyn Net>, options: Rc<Options>, servers: Rc<Servers>) {
    let Some(mut server) = servers.first() else {
        tracing::error!("no control plane address is configured");
        return;
    };
    let mut connection = None;
    let mut client = Client {
        shared,
        net,
        options,
        servers: servers.clone(),
        resources: ResourceStore::default(),
        versions: BTreeMap::new(),
        subscribed: BTreeMap::new(),
        missing_since: BTreeMap::new(),
        listeners_received: false,
        renewal: None,
        renewing: false,
    };

    let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF);
    let mut failures = 0;
    loop {
        let begin = Instant::now();
        let error = match client.run_stream(&server, connection.take()).await {
            Ok(target) => {
                if let Some(Target { address, sender }) = target {
                    tracing::info!(
                        from = server,
                        to = address,
                        "the control plane server has lost quorum; failing over to another server"
                    );
                    (server, connection) = (address, Some(sender));
                }
                backoff.reset();
                failures = 0;
                continue;
            }
            Err(error) => error,
        };
        client.shared.xds_disconnected(&server, &error.to_string());

        let healthy = begin.elapsed() >= HEALTHY_STREAM_DURATION;
        if healthy {
            backoff.reset();
            failures = 0;
        }

        failures += 1;
        let next = servers.next(&server, healthy);
        let server = std::mem::replace(&mut server, next);
        tracing::debug!(%server, %error, "the xDS stream failed");
        if failures >= servers.count() {
            if failures == servers.count() {
                tracing::warn!(%server, %error, "no control plane server is available; keeping the last configuration");
            }
            let delay = backoff.next_delay();
            let jitter = client.shared.random_u64() % 1000;
            tokio::time::sleep(
                delay + delay.mul_f64(f64::from(u32::try_from(jitter).unwrap_or(0)) / 1000.0),
            )
            .await;
        }
    }
}

/// The reason why the proxy rejects an xDS resource. The message becomes part of the NACK.
#[derive(Debug, thiserror::Error)]
enum ResourceError {
    #[error(transparent)]
    Parse(#[from] parse::ParseError),
    #[error("secret {0:?} has no private_key, and its certificate does not match the proxy's CSR")]
    KeyMismatch(Arc<str>),
}

/// Adds the proxy's private key to a workload certificate that was received over SDS and issued for the proxy's CSR.
/// Other resources are returned unchanged. Control plane servers of older releases ignore the CSR and send a key of
/// their own with the certificate.
fn with_key(mut parsed: Parsed, key: &PendingKey) -> Result<Parsed, ResourceError> {
    if let Parsed::Secret(secret) = &mut parsed
        && let SecretContent::IssuedChain(chain) = secret.content.clone()
    {
        let key = match &chain {
            SecretSource::Inline(pem) => key.pem_if_certified_by(pem).map(SecretSource::Inline),
            SecretSource::File(_) | SecretSource::Sds(_) => None,
        };
        let key = key.ok_or_else(|| ResourceError::KeyMismatch(secret.name.clone()))?;
        Arc::make_mut(secret).content = SecretContent::Certificate { chain, key };
    }
    Ok(parsed)
}

fn split(server: &str) -> Option<(&str, u16)> {
    let (host, port) = server.rsplit_once(':')?;
    let host = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    Some((host, port.parse().ok()?))
}

pub(super) async fn dial(
    net: &Rc<dyn Net>,
    options: &Options,
    server: &str,
) -> Result<h2::Sender, ConnectError> {
    let (host, port) = split(server).ok_or_else(|| ConnectError::Address(server.to_owned()))?;
    let address = match host.parse::<IpAddr>() {
        Ok(address) => address,
        Err(_) => {
            let resolved = net.resolve(host).await.map_err(ConnectError::Resolve)?;
            let none = || ConnectError::Resolve(std::io::ErrorKind::NotFound.into());
            resolved.addresses.first().copied().ok_or_else(none)?
        }
    };
    let tls = match &options.ca_file {
        None => None,
        Some(file) => {
            let name = options.server_name.as_deref().unwrap_or(host);
            let sni: Option<Arc<str>> = name.parse::<IpAddr>().is_err().then(|| Arc::from(name));
            let session = UpstreamTls {
                sni: sni.clone(),
                auto_sni: false,
                auto_san_validation: true,
                certificate: None,
                validation: Some(ValidationContext {
                    trusted_ca: Some(SecretSource::File(Arc::from(file.to_string_lossy()))),
                    ..ValidationContext::default()
                }),
                alpn: vec![Arc::from("h2")],
                min_version: None,
                max_version: None,
            };
            let config = tls::client(&session, &tls::Secrets::new(), &[], false)?;
            let address = name.parse::<IpAddr>().unwrap_or(address);
            Some((
                tokio_rustls::TlsConnector::from(config),
                tls::server_name(sni.as_deref(), address)?,
            ))
        }
    };

    let dialer = Dialer {
        is_mesh: false,
        net: net.clone(),
        address: SocketAddr::new(address, port),
        source: None,
        tls,
        identity: None,
        timeout: CONNECT_TIMEOUT,
        keepalive: None,
        proxy_header: None,
    };
    let (stream, _) = dialer.dial().await?;
    let http2 = trireme_proxy_core::config::Http2Options {
        keepalive_interval: Some(KEEPALIVE),
        keepalive_timeout: Some(KEEPALIVE),
        ..trireme_proxy_core::config::Http2Options::default()
    };
    let (sender, connection) = h2::connect(stream, &http2);
    tokio::task::spawn_local(connection);
    Ok(sender)
}

impl Client {
    /// Generates a key and attaches its CSR to `request`.
    fn new_key(&self, request: &mut DeltaDiscoveryRequest) -> Result<PendingKey, ConnectError> {
        let key = PendingKey::generate()?;
        let node = request.node.insert(self.options.node.clone());
        node::set_certificate_request(node, &key.csr);
        Ok(key)
    }

    /// Runs one xDS stream to `server`, over `connection` if it is `Some` and over a new connection otherwise. If
    /// `server` loses quorum, returns `Some` with the server to fail over to. Returns `None` if the stream must be
    /// reopened to renew the workload certificate.
    async fn run_stream(
        &mut self,
        server: &str,
        connection: Option<h2::Sender>,
    ) -> Result<Option<Target>, ConnectError> {
        let token = match &self.options.token {
            None => None,
            Some(file) => {
                Some(
                    std::fs::read_to_string(file).map_err(|error| ConnectError::Token {
                        file: file.display().to_string(),
                        error,
                    })?,
                )
            }
        };
        let sender = match connection {
            Some(sender) => sender,
            None => dial(&self.net, &self.options, server).await?,
        };
        let servers = self.servers.clone();
        let usable = CancellationToken::new();
        let mut failover = Box::pin(servers.wait_for_failover(server, &sender, &usable));
        if self.listeners_received {
            // The proxy already has a configuration, so wait for this server to report that it has quorum before
            // subscribing again. A server that is isolated from the other control plane servers could send an older
            // configuration.
            tokio::select! {
                biased;
                target = &mut failover => return Ok(Some(target)),
                _ = tokio::time::timeout(PROBE_TIMEOUT, usable.cancelled()) => {}
            }
        }

        self.subscribed.clear();
        let mut first = self.subscription(Kind::Cluster, &BTreeSet::new());
        let key = self.new_key(&mut first)?;
        (self.renewal, self.renewing) = (None, false);
        let https = self.options.ca_file.is_some();
        let token = token.as_deref().map(str::trim);
        let opening = grpc::open(&sender, https, server, PATH, token, &first);
        let (requests, responses) = tokio::time::timeout(FETCH_TIMEOUT, opening)
            .await
            .map_err(|_| {
                StreamError::Message("timed out waiting for the server to accept the stream".into())
            })??;
        self.shared.xds_connected(server);
        requests
            .send(&self.subscription(Kind::Listener, &BTreeSet::new()))
            .await?;
        self.subscribe(&requests).await?;

        let shared = self.shared.clone();
        let node = self.options.node.clone();
        tokio::select! {
            biased;
            ended = self.receive_responses(&requests, responses, key) => ended.map(|()| None),
            target = failover => Ok(Some(target)),
            never = reporting::serve(&shared, &sender, https, server, token, node) => match never {},
        }
    }

    async fn receive_responses(
        &mut self,
        requests: &Requests,
        mut responses: Responses,
        mut key: PendingKey,
    ) -> Result<(), ConnectError> {
        loop {
            let response = match self
                .renewal
                .filter(|_| !planted::is_enabled(Bug::NoRenewal))
            {
                None => self.next(&mut responses).await?,
                Some(due) => match tokio::time::timeout_at(due, self.next(&mut responses)).await {
                    Ok(response) => response?,
                    Err(_) if self.renewing => return Ok(()),
                    Err(_) => {
                        key = self.renew(requests).await?;
                        continue;
                    }
                },
            };
            if let Some(response) = response {
                self.handle_response(requests, response, &key).await?;
            }
            self.subscribe(requests).await?;
            self.publish();
        }
    }

    async fn renew(&mut self, requests: &Requests) -> Result<PendingKey, ConnectError> {
        let mut request = DeltaDiscoveryRequest {
            type_url: Kind::Secret.type_url().to_owned(),
            ..DeltaDiscoveryRequest::default()
        };
        let key = self.new_key(&mut request)?;
        requests.send(&request).await?;
        (self.renewal, self.renewing) = (Some(Instant::now() + RENEWAL_TIMEOUT), true);
        Ok(key)
    }

    /// Returns the next response, or `None` when the fetch timeout of a missing resource expires.
    async fn next(
        &mut self,
        responses: &mut Responses,
    ) -> Result<Option<DeltaDiscoveryResponse>, StreamError> {
        let now = Instant::now();
        let missing = self.resources.missing();
        self.missing_since.retain(|key, _| missing.contains(key));
        for key in missing {
            self.missing_since.entry(key).or_insert(now);
        }
        let Some(first) = self.missing_since.values().min().copied() else {
            return responses.next().await.map(Some);
        };
        match tokio::time::timeout_at(first + FETCH_TIMEOUT, responses.next()).await {
            Ok(response) => response.map(Some),
            Err(_) => {
                let timed_out: Vec<_> = self
                    .missing_since
                    .iter()
                    .filter(|(_, since)| **since + FETCH_TIMEOUT <= Instant::now())
                    .map(|(key, _)| key.clone())
                    .collect();
                for (kind, name) in timed_out {
                    tracing::warn!(%kind, %name, "timed out waiting for an xDS resource; continuing without it");
                    self.resources.give_up(kind, name);
                }
                Ok(None)
            }
        }
    }

    fn subscription(&self, kind: Kind, add: &BTreeSet<Arc<str>>) -> DeltaDiscoveryRequest {
        let known = self.versions.iter().filter(|((of, name), _)| {
            *of == kind && (matches!(kind, Kind::Cluster | Kind::Listener) || add.contains(name))
        });
        DeltaDiscoveryRequest {
            type_url: kind.type_url().to_owned(),
            resource_names_subscribe: add.iter().map(ToString::to_string).collect(),
            initial_resource_versions: known
                .map(|((_, name), version)| (name.to_string(), version.clone()))
                .collect(),
            ..DeltaDiscoveryRequest::default()
        }
    }

    /// Updates the subscriptions to exactly the resources that clusters and listeners refer to.
    async fn subscribe(&mut self, requests: &Requests) -> Result<(), StreamError> {
        for kind in [Kind::Endpoint, Kind::Route, Kind::Secret] {
            let desired = self.resources.subscriptions(kind);
            let first = !self.subscribed.contains_key(&kind);
            let now = self.subscribed.entry(kind).or_default();
            let add: BTreeSet<Arc<str>> = desired.difference(now).cloned().collect();
            let remove: Vec<Arc<str>> = now.difference(&desired).cloned().collect();
            if add.is_empty() && remove.is_empty() {
                if first {
                    self.subscribed.remove(&kind);
                }
                continue;
            }
            *now = desired;
            let mut request = self.subscription(kind, &add);
            if !first {
                request.initial_resource_versions.clear();
            }
            for name in &remove {
                self.versions.remove(&(kind, name.clone()));
            }
            request.resource_names_unsubscribe = remove.iter().map(ToString::to_string).collect();
            requests.send(&request).await?;
        }
        Ok(())
    }

    async fn handle_response(
        &mut self,
        requests: &Requests,
        response: DeltaDiscoveryResponse,
        key: &PendingKey,
    ) -> Result<(), StreamError> {
        let mut errors = Vec::new();
        let kind = Kind::from_type_url(&response.type_url);
        if kind.is_none() {
            errors.push(format!(
                "received resources of type {}, which the proxy did not subscribe to",
                response.type_url
            ));
        }

        for resource in &response.resources {
            let parsed = match &resource.resource {
                Some(any) => parse::resource(any).map_err(ResourceError::Parse),
                None => continue,
            };
            match parsed.and_then(|parsed| with_key(parsed, key)) {
                Ok(parsed) => {
                    if let Some(kind) = kind {
                        let name = parsed.name().clone();
                        self.versions.insert((kind, name), resource.version.clone());
                    }
                    let is_workload_secret =
                        kind == Some(Kind::Secret) && **parsed.name() == *identity::WORKLOAD_SECRET;
                    self.resources.put(parsed);
                    if is_workload_secret
                        && let Some(secret) = self.resources.secrets.get(identity::WORKLOAD_SECRET)
                    {
                        self.renewal = identity::renewal_time(&self.shared, secret);
                        self.renewing = false;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "rejected an invalid xDS resource; keeping the last valid version");
                    errors.push(error.to_string());
                }
            }
        }

        if let Some(kind) = kind {
            for name in &response.removed_resources {
                self.resources.remove(kind, name);
                self.versions.remove(&(kind, Arc::from(name.as_str())));
            }
            if matches!(kind, Kind::Cluster | Kind::Listener) {
                self.resources.prune();
            }
            self.listeners_received |= kind == Kind::Listener && errors.is_empty();
        }

        self.shared
            .xds_received(kind, &response.system_version_info, &errors);
        self.publish();
        let nack = (!errors.is_empty()).then(|| {
            errors.truncate(MAX_ERRORS);
            pb::google::rpc::Status {
                code: INVALID_ARGUMENT,
                message: errors.join("\n"),
                ..pb::google::rpc::Status::default()
            }
        });
        let request = DeltaDiscoveryRequest {
            type_url: response.type_url.clone(),
            response_nonce: response.nonce.clone(),
            error_detail: nack,
            ..DeltaDiscoveryRequest::default()
        };

        // Before ACKing clusters and listeners, subscribe to the resources that they depend on. With this order, the
        // server sends a cluster's endpoints before it sends the routes that use the cluster.
        self.subscribe(requests).await?;
        tracing::trace!(
            bytes = request.encoded_len(),
            "acknowledging an xDS response"
        );
        requests.send(&request).await
    }

    fn publish(&mut self) {
        let update = self.resources.update(&self.shared.snapshot());
        self.shared.set_secrets(&self.resources.secrets);
        if !update.is_empty() {
            self.shared.publish(&update);
        }
        if self.resources.missing().is_empty()
            && (self.listeners_received || self.shared.has_listeners())
        {
            self.shared.configured();
        }
    }
}
