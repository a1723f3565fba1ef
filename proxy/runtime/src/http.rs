//! HTTP connection manager: selects the codec for a downstream connection, serves its requests, and records their
//! metrics, access logs and spans.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use tokio::time::Instant;
use trireme_http_codec::h1::server::{self, Ended};
use trireme_http_codec::h1::{Transport, head};
use trireme_http_codec::{Deadline, PollOnWake, h2};
use trireme_proxy_core::Nanos;
use trireme_proxy_core::config::{Codec, HttpConnectionManager, TrafficDirection};
use trireme_proxy_core::exchange::{Authorization, Connection, Exchange, Protocol as HttpVersion};
use trireme_proxy_core::flags::Flags;
use trireme_proxy_core::head::RequestHead;
use trireme_proxy_core::headers::Headers;
use trireme_proxy_core::rbac::Verdict;

use crate::downstream::Downstream;
use crate::exchange::{PEER_METADATA, handle, split_request};
use crate::telemetry::istio::{self, Labels, Peer, Protocol, Reporter, Service};
use crate::telemetry::stats::{HttpStat, HttpStats};
use crate::worker::{self, Worker};
use crate::{inspect, network_rbac, poll_coalescing, span_export, tls};

/// Maximum number of timers that a connection keeps for reuse. Each request uses one timer, and a connection rarely has
/// more than this many concurrent requests.
const MAX_DEADLINES: usize = 16;

/// A downstream HTTP connection, shared by its requests.
pub struct HttpConnection {
    /// The worker that serves the connection.
    pub worker: Rc<Worker>,
    /// Source and original destination of the connection.
    pub downstream: Box<Downstream>,
    /// The connection's properties, such as its addresses and HTTP version, as the routing logic in
    /// `trireme_proxy_core` needs them.
    pub connection: Arc<Connection>,
    /// Maximum number of request body bytes that are buffered.
    pub buffer_limit: usize,
    /// True while a request is being dropped because the client reset its stream.
    pub resetting: Rc<Cell<bool>>,
    stats: Arc<HttpStats>,
    inbound: bool,
    /// The client's identity, from its certificate.
    client: Option<Arc<str>>,
    /// Timers of finished requests, which later requests reuse.
    deadlines: RefCell<Vec<Deadline>>,
}

impl HttpConnection {
    /// Returns the connection as its next request must see it. While a filter chain drains, requests get the filters and
    /// routes of the chain that replaced it. Each pooled connection would otherwise serve one more under the old policies.
    fn current(self: &Rc<Self>) -> Rc<HttpConnection> {
        if !self.downstream.drain.is_draining() {
            return self.clone();
        }
        let listeners = &self.worker.listeners;
        let Some((manager, drain)) =
            listeners.successor(&self.downstream.active, &self.connection.hcm)
        else {
            return self.clone();
        };
        let connection = core_connection(
            &self.worker,
            &self.downstream,
            manager,
            self.connection.protocol,
        );
        Rc::new(HttpConnection {
            worker: self.worker.clone(),
            downstream: Box::new(Downstream {
                drain,
                ..*self.downstream.clone()
            }),
            connection: Arc::new(connection),
            resetting: self.resetting.clone(),
            stats: self.stats.clone(),
            client: self.client.clone(),
            deadlines: RefCell::default(),
            ..**self
        })
    }

    pub(crate) fn take_deadline(&self) -> Deadline {
        self.deadlines.borrow_mut().pop().unwrap_or_default()
    }

    pub(crate) fn put_deadline(&self, deadline: Deadline) {
        let mut deadlines = self.deadlines.borrow_mut();
        if deadlines.len() < MAX_DEADLINES {
            deadlines.push(deadline);
        }
    }

    /// Updates the statistics for a new request.
    pub(crate) fn record_start(&self) {
        self.stats.add(HttpStat::RequestTotal);
        self.stats.add(HttpStat::RequestActive);
        let http2 = self.connection.protocol == HttpVersion::Http2;
        self.stats.add(if http2 {
            HttpStat::RequestHttp2Total
        } else {
            HttpStat::RequestHttp1Total
        });
    }

    /// Records the verdict of an RBAC or JWT filter.
    pub(crate) fn record_verdict(&self, head: &RequestHead, verdict: &Verdict) {
        match verdict {
            Verdict::Rbac(true) => self.stats.add(HttpStat::RulesAllowed),
            Verdict::Rbac(false) => self.stats.add(HttpStat::RulesDenied),
            Verdict::Jwt(true) => self.stats.add(HttpStat::TokensAllowed),
            Verdict::Jwt(false) => self.stats.add(HttpStat::TokensDenied),
            Verdict::Audited(_) | Verdict::Shadow(_) => {
                let stat_prefix = &self.connection.hcm.stat_prefix;
                network_rbac::report_verdict(
                    &self.worker,
                    &self.downstream,
                    stat_prefix,
                    Some(head),
                    verdict,
                );
            }
        }
    }

    /// Records the result of an external authorization check.
    pub(crate) fn record_ext_authz(&self, result: &Authorization) {
        self.stats.add(match result {
            Authorization::Allowed(_) => HttpStat::AuthorizerOk,
            Authorization::Denied(..) | Authorization::TooLarge => HttpStat::AuthorizerDenied,
            Authorization::Error => HttpStat::AuthorizerError,
        });
    }

    /// Returns true if access logs or metric labels may need the response headers.
    pub(crate) fn needs_response_headers(&self) -> bool {
        !self.connection.hcm.access_logs.is_empty() || !self.downstream.metrics.is_empty()
    }

    /// Removes Istio's `x-envoy-peer-metadata` header from a request. On an inbound mTLS connection, returns the client
    /// workload that the header describes. Any other client may be an application, which must not choose its labels.
    pub(crate) fn inbound_peer(&self, headers: &mut Headers) -> Option<Arc<Peer>> {
        let value = headers.remove(&PEER_METADATA)?;
        if !self.inbound || self.client.is_none() {
            return None;
        }
        value.to_str().ok().map(|text| self.worker.peer(text))
    }

    /// Returns the destination service to report in Istio's metrics for a request that was never sent to an upstream
    /// service. This is the service that the matched route points to. If there is none, the request's authority is
    /// reported instead, except on gateways. A gateway's clients could send arbitrary authorities to inflate metric
    /// cardinality.
    fn service(&self, exchange: &Exchange) -> Option<Arc<Service>> {
        let worker = &self.worker;
        let by_route = exchange
            .matched_route()
            .and_then(|matched| istio::system_cluster_of_route(&matched.route().name));
        let cluster = exchange.upstream_cluster();
        if let Some(name) = cluster {
            let live = worker.live();
            let found_cluster = live.cluster(name, worker.now());
            let service =
                found_cluster.and_then(|cluster| worker.cluster_telemetry(cluster).service);
            if service.is_some() {
                return service;
            }
        }
        let system = by_route.or_else(|| istio::system_cluster(cluster?));
        if self.inbound {
            let local_peer = &worker.shared.peer;
            let name = system.unwrap_or(&local_peer.canonical_service);
            return worker.service(&local_peer.canonical_service, name, &local_peer.namespace);
        }
        let target = match self.connection.hcm.use_remote_address {
            true => "",
            false => exchange.head().authority(),
        };
        worker.service(target, system.unwrap_or(target), "")
    }

    /// Records the metrics, access log entry and span of a finished request.
    pub(crate) fn record_finished(
        &self,
        exchange: &Exchange,
        now: Nanos,
        source: Option<Arc<Peer>>,
        response: &Headers,
        request_bytes: u64,
        response_bytes: u64,
    ) {
        let worker = &self.worker;
        let outcome = exchange.outcome(now);
        poll_coalescing::record_response(outcome.duration);
        self.stats.remove(HttpStat::RequestActive);
        self.stats.add(HttpStat::RequestCompleted);

        let code = outcome.status.unwrap_or(0);
        self.stats.codes().add(code);
        if outcome.flags.contains(Flags::NO_ROUTE_FOUND) {
            self.stats.add(HttpStat::NoRoute);
        }
        if outcome.flags.contains(Flags::NO_CLUSTER_FOUND) {
            self.stats.add(HttpStat::NoCluster);
        }

        if outcome
            .flags
            .contains(Flags::DOWNSTREAM_CONNECTION_TERMINATION)
            || outcome.flags.contains(Flags::DOWNSTREAM_REMOTE_RESET)
        {
            self.stats.add(HttpStat::RequestReceivedReset);
        }

        let cluster_info = exchange
            .cluster()
            .map(|cluster| worker.cluster_telemetry(cluster));
        if let Some(info) = &cluster_info {
            info.stats.codes().add(code);
            info.stats.add_many(
                crate::telemetry::stats::ClusterStat::SentBytes,
                request_bytes,
            );
            info.stats.add_many(
                crate::telemetry::stats::ClusterStat::ReceivedBytes,
                response_bytes,
            );
        }

        let local_peer = || Some(worker.shared.peer.clone());
        let host = exchange
            .host()
            .and_then(|host| host.labels.workload.as_deref());
        let mut labels = Labels {
            reporter: if self.inbound {
                Reporter::Destination
            } else {
                Reporter::Source
            },
            source: if self.inbound { source } else { local_peer() },
            destination: if self.inbound {
                local_peer()
            } else {
                host.map(|text| worker.peer(text))
            },
            service: cluster_info
                .and_then(|info| info.service)
                .or_else(|| self.service(exchange)),
            protocol: if exchange.is_grpc() {
                Protocol::Grpc
            } else {
                Protocol::Http
            },
            code,
            flags: outcome.flags,
            grpc_status: outcome
                .grpc_status
                .and_then(|status| u8::try_from(status).ok()),
            mtls: self.inbound && self.connection.peer_certificate.is_some(),
            principal: match exchange.cluster().zip(exchange.host()) {
                _ if self.inbound => self.client.clone(),
                Some((cluster, host)) => worker::expected_identity(&cluster.config, host),
                None => None,
            },
            overrides: Vec::new(),
        };

        let hcm = &*self.connection.hcm;
        let collector_tracing = hcm
            .tracing
            .as_deref()
            .filter(|tracing| tracing.collector.is_some() && exchange.span().is_some());
        let stored_span = exchange.span().filter(|_| collector_tracing.is_none());
        worker.shared.reports.record(
            &labels,
            exchange,
            &outcome,
            request_bytes + response_bytes,
            stored_span,
        );
        if self.needs_response_headers() || collector_tracing.is_some() {
            let mut info = exchange.stream_info(Some(response));
            info.bytes_received = request_bytes;
            info.bytes_sent = response_bytes;
            worker.access_log.log(&hcm.access_logs, &info);
            labels.overrides = istio::overrides(&self.downstream.metrics, &info);
            if let Some(tracing) = collector_tracing {
                span_export::enqueue(worker, tracing, exchange, &info, &labels);
            }
        }

        worker
            .metrics
            .request(labels, outcome.duration, request_bytes, response_bytes);
    }
}

struct Gauge(Arc<HttpStats>);

impl Drop for Gauge {
    fn drop(&mut self) {
        self.0.remove(HttpStat::ConnectionActive);
    }
}

pub(crate) fn nonzero(time: Duration) -> Option<Duration> {
    Some(time).filter(|time| !time.is_zero())
}

/// Returns `Some(true)` for HTTP/2 and `Some(false)` for HTTP/1, or `None` if the connection ends before its protocol
/// is known.
async fn detect_http2(
    manager: &HttpConnectionManager,
    downstream: &Downstream,
    transport: &mut Transport,
    protocol: Option<&[u8]>,
) -> Option<bool> {
    match (manager.codec, protocol) {
        (Codec::Http1, _) => Some(false),
        (Codec::Http2, _) => Some(true),
        (Codec::Auto, Some(protocol)) if protocol != tls::MESH_PROTOCOL.as_bytes() => {
            Some(protocol == b"h2")
        }
        (Codec::Auto, _) => {
            let waiting = async {
                match nonzero(manager.idle_timeout) {
                    Some(timeout) => tokio::time::sleep(timeout).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                http2 = inspect::is_http2(transport) => http2.ok(),
                () = downstream.drain.closed() => None,
                () = waiting => None,
            }
        }
    }
}

/// Serves one connection until it ends.
pub async fn serve(
    worker: &Rc<Worker>,
    downstream: Box<Downstream>,
    manager: &Arc<HttpConnectionManager>,
    mut transport: Transport,
    protocol: Option<Vec<u8>>,
) {
    let Some(http2) = detect_http2(manager, &downstream, &mut transport, protocol.as_deref()).await
    else {
        return;
    };
    let stats = worker.shared.registry.http(&manager.stat_prefix);
    stats.add(HttpStat::ConnectionTotal);
    stats.add(HttpStat::ConnectionActive);
    if downstream.tls {
        stats.add(HttpStat::ConnectionSslTotal);
    }

    let _gauge = Gauge(stats.clone());
    let drain = downstream.drain.clone();
    let version = if http2 {
        HttpVersion::Http2
    } else {
        HttpVersion::Http11
    };
    let connection = core_connection(worker, &downstream, manager.clone(), version);
    let http = Rc::new(HttpConnection {
        worker: worker.clone(),
        inbound: downstream.active.listener.direction == TrafficDirection::Inbound,
        client: downstream
            .certificate
            .as_ref()
            .and_then(|certificate| certificate.identity())
            .map(Arc::from),
        buffer_limit: usize::try_from(downstream.active.listener.buffer_limit_bytes)
            .unwrap_or(usize::MAX),
        downstream,
        connection: Arc::new(connection),
        stats: stats.clone(),
        resetting: Rc::default(),
        deadlines: RefCell::default(),
    });

    let max = manager.max_connection_duration;
    let drain = match max {
        None => drain,
        // When `max_connection_duration` expires, the connection is drained rather than closed immediately.
        Some(max) => {
            let connection_drain = drain.child();
            let drain_handle = connection_drain.clone();
            tokio::task::spawn_local(async move {
                tokio::select! {
                    () = tokio::time::sleep(max) => drain_handle.start(),
                    () = drain_handle.closed() => {}
                }
            });
            connection_drain
        }
    };
    if http2 {
        stats.add(HttpStat::ConnectionHttp2Total);
        serve_http2(http, manager, transport, drain).await;
    } else {
        stats.add(HttpStat::ConnectionHttp1Total);
        serve_http1(http, manager, transport, drain).await;
    }
}

fn core_connection(
    worker: &Worker,
    downstream: &Downstream,
    manager: Arc<HttpConnectionManager>,
    version: HttpVersion,
) -> Connection {
    let mut connection = Connection::new(manager, downstream.peer, downstream.destination, version);
    connection.original_destination = Some(downstream.destination);
    connection.direct_remote = downstream.direct_peer;
    connection.tls = downstream.tls;
    connection.tls_session = downstream.tls_session;
    connection.hostname = worker.shared.hostname.clone();
    connection.peer_certificate = downstream.certificate.clone();
    connection.server_name = downstream.server_name.as_deref().map(Arc::from);
    connection.filter_chain = downstream.chain.clone();
    connection.id = downstream.id;
    connection.node_address = worker.shared.node_address.get().copied();
    connection
}

async fn serve_http1(
    http: Rc<HttpConnection>,
    manager: &Arc<HttpConnectionManager>,
    transport: Transport,
    drain: trireme_http_codec::Drain,
) {
    let options = server::Options {
        idle_timeout: nonzero(manager.idle_timeout),
        max_requests: manager
            .max_requests_per_connection
            .filter(|max| *max > 0)
            .map(u64::from),
        drain: drain.clone(),
        server_name: HeaderValue::from_str(&manager.server_name)
            .unwrap_or(HeaderValue::from_static("envoy")),
        limits: head::Limits {
            bytes: usize::try_from(manager.max_request_headers_bytes)
                .unwrap_or(head::MAX_HEAD_BYTES),
            headers: usize::try_from(manager.max_headers_count).unwrap_or(head::MAX_HEADERS),
            accept_http_10: manager.http1.accept_http_10,
        },
    };

    let begin = Instant::now();
    // A WebSocket or stream that started under a newer filter chain lasts as long as that chain.
    let newer_drain = Cell::new(None);
    let handler = |mut request: server::Request| {
        let interim = std::mem::take(&mut request.interim);
        let (head, body) = split_request(request, http.downstream.tls);
        let current = http.current();
        if !Rc::ptr_eq(&current, &http) {
            newer_drain.set(Some(current.downstream.drain.clone()));
        }
        handle(current, head, body, interim)
    };
    // The codec closes only idle connections, but streams and WebSockets must not outlive their policies either.
    let closed = pin!(async {
        drain.closed().await;
        if let Some(newer) = newer_drain.take() {
            newer.closed().await;
        }
    });
    let ended = tokio::select! {
        biased;
        () = PollOnWake::new(closed) => return,
        ended = server::serve(transport, options, handler) => ended,
    };
    match ended {
        Ended::Rejected(error) => record_rejected(&http, &error, begin),
        Ended::TimedOut => http.stats.add(HttpStat::ConnectionIdleTimeout),
        _ => {}
    }
}

/// Counts and logs a request that was rejected because its head is invalid.
fn record_rejected(http: &HttpConnection, error: &head::HeadError, begin: Instant) {
    let status = error.status();
    http.stats.add(HttpStat::RequestTotal);
    http.stats.codes().add(status.as_u16());
    http.stats.add(HttpStat::ConnectionProtocolError);
    if status == StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE {
        http.stats.add(HttpStat::RequestTooLarge);
    }
    let text = error.to_string();
    let info = trireme_proxy_core::format::StreamInfo {
        response_code: Some(status.as_u16()),
        response_code_details: Some(&text),
        flags: Flags::DOWNSTREAM_PROTOCOL_ERROR,
        protocol: Some("HTTP/1.1"),
        start_unix_nanos: http.worker.shared.unix_nanos(begin),
        duration: Some(begin.elapsed()),
        downstream_remote_address: Some(http.downstream.peer),
        downstream_direct_remote_address: Some(http.downstream.direct_peer),
        downstream_local_address: Some(http.downstream.destination),
        connection_id: Some(http.downstream.id),
        ..trireme_proxy_core::format::StreamInfo::default()
    };
    http.worker
        .access_log
        .log(&http.connection.hcm.access_logs, &info);
}

async fn serve_http2(
    http: Rc<HttpConnection>,
    manager: &Arc<HttpConnectionManager>,
    transport: Transport,
    drain: trireme_http_codec::Drain,
) {
    let http2 = manager.http2;
    let window = |size: Option<u32>, default| size.unwrap_or(default).min(i32::MAX.unsigned_abs());
    let config = h2::server::ServerConfig {
        options: h2::Options {
            max_streams: http2
                .max_concurrent_streams
                .unwrap_or(h2::MAX_CONCURRENT_STREAMS),
            stream_window: window(http2.initial_stream_window, h2::STREAM_WINDOW_BYTES),
            connection_window: window(http2.initial_connection_window, h2::CONNECTION_WINDOW_BYTES),
            connect_protocol: http2.allow_connect,
            limits: h2::Limits {
                bytes: usize::try_from(manager.max_request_headers_bytes)
                    .unwrap_or(head::MAX_HEAD_BYTES),
                headers: usize::try_from(manager.max_headers_count).unwrap_or(head::MAX_HEADERS),
                checks_authority: true,
            },
        },
        idle_timeout: nonzero(manager.idle_timeout),
        keepalive_interval: http2.keepalive_interval,
        keepalive_timeout: http2.keepalive_timeout.unwrap_or(h2::KEEPALIVE_TIMEOUT),
        drain: drain.clone(),
        resetting: http.resetting.clone(),
    };

    let handler = |request: h2::Request, body, interim| {
        let head = RequestHead {
            method: request.method,
            https: http.downstream.tls,
            authority: request.authority,
            path: request.path,
            headers: request.headers,
        };
        let reply = handle(http.current(), head, body, interim);
        async move { reply.await.response }
    };
    let closed = pin!(drain.closed());
    tokio::select! {
        ended = h2::server::serve(transport, config, handler) => match ended {
            Ok(h2::server::Ended::Closed) => {}
            Ok(h2::server::Ended::TimedOut) => http.stats.add(HttpStat::ConnectionIdleTimeout),
            Err(error) => {
                if matches!(error, h2::ConnectionError::Protocol(..)) {
                    http.stats.add(HttpStat::ConnectionProtocolError);
                }
                tracing::trace!(peer = %http.downstream.peer, %error, "downstream HTTP/2 connection failed");
            }
        },
        () = PollOnWake::new(closed) => {}
    }
}
