//! TCP proxy filter: selects an upstream host, connects to it and relays bytes in both directions.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use trireme_http_codec::PollOnWake;
use trireme_http_codec::h1::Transport;
use trireme_proxy_core::balance::LbContext;
use trireme_proxy_core::circuit_breaker::{Permit, Resource};
use trireme_proxy_core::config::{HashSource, Priority, TcpProxy, TrafficDirection};
use trireme_proxy_core::flags::Flags;
use trireme_proxy_core::format::StreamInfo;
use trireme_proxy_core::outlier_detection;
use trireme_proxy_core::upstream::{self, ClusterState, Host, OpenConnection};

use crate::downstream::Downstream;
use crate::net::Stream;
use crate::pool::PoolError;
use crate::telemetry::istio::{self, Labels, Metrics, Protocol, Reporter};
use crate::telemetry::stats::{ClusterStat, ClusterStats, TcpStat, TcpStats};
use crate::tunnel::{self, Side};
use crate::worker::{self, Worker};

/// Interval at which a long-lived connection's byte counts are added to the metrics. Istio also reports every 5 s.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

struct Counter {
    stats: Arc<TcpStats>,
    cluster: Arc<ClusterStats>,
    metrics: Arc<Metrics>,
    labels: Labels,
    received: u64,
    sent: u64,
    reported: (u64, u64),
    next_report: Instant,
}

impl Counter {
    fn report(&mut self, closed: bool) {
        let received = self.received - self.reported.0;
        let sent = self.sent - self.reported.1;
        if received + sent > 0 || closed {
            self.metrics
                .record_bytes(self.labels.clone(), received, sent, closed);
        }
        self.reported = (self.received, self.sent);
    }
}

impl tunnel::ByteCounter for Counter {
    fn record(&mut self, to_upstream: u64, to_downstream: u64) {
        if to_upstream + to_downstream == 0 {
            return;
        }
        if to_upstream > 0 {
            self.received += to_upstream;
            self.stats.add_many(TcpStat::ReceivedBytes, to_upstream);
            self.cluster.add_many(ClusterStat::SentBytes, to_upstream);
        }
        if to_downstream > 0 {
            self.sent += to_downstream;
            self.stats.add_many(TcpStat::SentBytes, to_downstream);
            self.cluster
                .add_many(ClusterStat::ReceivedBytes, to_downstream);
        }
        let now = Instant::now();
        if now >= self.next_report {
            self.next_report = now + REPORT_INTERVAL;
            self.report(false);
        }
    }
}

/// Selects the cluster for a connection, randomly by weight if there are weighted clusters.
fn cluster_name<'a>(worker: &Worker, proxy: &'a TcpProxy) -> &'a Arc<str> {
    let total: u64 = proxy.weighted.iter().map(|one| u64::from(one.weight)).sum();
    if total == 0 {
        return &proxy.cluster;
    }
    let mut random = worker.random_u64() % total;
    for one in &proxy.weighted {
        let weight = u64::from(one.weight);
        if random < weight {
            return &one.name;
        }
        random -= weight;
    }
    &proxy.cluster
}

struct Connected {
    stream: Stream,
    host: Arc<Host>,
    /// The upstream's verified identity.
    identity: Option<Arc<str>>,
    _token: Permit,
    _open: OpenConnection,
}

struct ConnectFailure {
    flags: Flags,
    details: Option<&'static str>,
    reason: String,
}

impl ConnectFailure {
    fn new(flags: Flags, details: &'static str) -> Self {
        Self {
            flags,
            details: Some(details),
            reason: String::new(),
        }
    }
}

async fn connect(
    worker: &Rc<Worker>,
    downstream: &Downstream,
    proxy: &TcpProxy,
    cluster: &Arc<ClusterState>,
    attempts: &mut u32,
) -> Result<Connected, ConnectFailure> {
    let max = proxy.max_connect_attempts.max(1);
    let lb_context = LbContext {
        hash: hash(proxy, downstream),
        labels: &proxy.metadata_match,
        destination: Some(downstream.destination),
        ..LbContext::default()
    };
    let overflow = || {
        upstream::ClusterStats::inc(&cluster.stats.upstream_cx_overflow);
        ConnectFailure::new(Flags::UPSTREAM_OVERFLOW, "upstream_cx_overflow")
    };
    loop {
        let now = worker.now();
        let Some(permit) = cluster
            .breaker
            .try_acquire(Priority::Default, Resource::Connections)
        else {
            return Err(overflow());
        };
        let Some(host) = worker.with_rng(|rng| cluster.choose(&lb_context, now, rng)) else {
            return Err(ConnectFailure::new(
                Flags::NO_HEALTHY_UPSTREAM,
                "no_healthy_upstream",
            ));
        };

        // As in Envoy, a host may always have one connection, even if its limit is zero. At the limit, Envoy queues the
        // client's connection. This proxy has no queue for TCP connections, so it rejects the connection.
        let per_host = cluster.breaker.max_connections_per_host();
        let open =
            OpenConnection::new(&host, per_host.map(|max| max.max(1))).ok_or_else(overflow)?;
        *attempts += 1;
        upstream::ClusterStats::inc(&cluster.stats.upstream_cx_total);

        let client = Some(downstream.addresses());
        let dialed = match worker.dialer(cluster, &host, client, None, &[], None) {
            Ok(dialer) => dialer.dial().await,
            Err(error) => Err(PoolError::Connect(error.to_string())),
        };
        let now = worker.now();
        match dialed {
            Ok((stream, _)) => {
                worker.with_rng(|rng| {
                    cluster.report(&host, outlier_detection::Outcome::ConnectedFinal, now, rng)
                });
                return Ok(Connected {
                    stream,
                    identity: worker::expected_identity(&cluster.config, &host),
                    host,
                    _token: permit,
                    _open: open,
                });
            }
            Err(error) => {
                upstream::ClusterStats::inc(&cluster.stats.upstream_cx_connect_fail);
                let mut outcome = outlier_detection::Outcome::ConnectFailed;
                if error == PoolError::Timeout {
                    upstream::ClusterStats::inc(&cluster.stats.upstream_cx_connect_timeout);
                    outcome = outlier_detection::Outcome::Timeout(None);
                }
                worker.with_rng(|rng| cluster.report(&host, outcome, now, rng));
                if *attempts >= max {
                    let flags =
                        Flags::UPSTREAM_CONNECTION_FAILURE | Flags::UPSTREAM_RETRY_LIMIT_EXCEEDED;
                    return Err(ConnectFailure {
                        flags,
                        details: None,
                        reason: error.to_string(),
                    });
                }
            }
        }
    }
}

/// Returns the hash of the source IP, if the hash policy uses it.
fn hash(proxy: &TcpProxy, downstream: &Downstream) -> Option<u64> {
    let by_source = proxy
        .hash_policy
        .iter()
        .any(|policy| matches!(policy.source, HashSource::SourceIp));
    by_source.then(|| twox_hash::XxHash64::oneshot(0, downstream.peer.ip().to_string().as_bytes()))
}

struct ActiveConnection(Arc<ClusterStats>);

impl ActiveConnection {
    fn new(stats: &Arc<ClusterStats>) -> Self {
        stats.add(ClusterStat::ConnectionActive);
        Self(stats.clone())
    }
}

impl Drop for ActiveConnection {
    fn drop(&mut self) {
        self.0.remove(ClusterStat::ConnectionActive);
        self.0.add(ClusterStat::ConnectionDestroy);
    }
}

/// Proxies one connection until it ends.
pub async fn serve(
    worker: &Rc<Worker>,
    downstream: Downstream,
    proxy: &TcpProxy,
    transport: Transport,
) {
    let begin = Instant::now();
    let stats = worker.shared.registry.tcp(&proxy.stat_prefix);
    stats.add(TcpStat::ConnectionTotal);
    let name = cluster_name(worker, proxy).clone();
    let live = worker.live();
    let cluster = live.cluster(&name, worker.now()).cloned();
    drop(live);

    let cluster_info = cluster
        .as_ref()
        .map(|cluster| worker.cluster_telemetry(cluster));
    let inbound = downstream.active.listener.direction == TrafficDirection::Inbound;
    let mut info = StreamInfo {
        upstream_cluster: Some(&name),
        ..base_stream_info(worker, &downstream, begin)
    };
    let mut labels = Labels {
        reporter: if inbound {
            Reporter::Destination
        } else {
            Reporter::Source
        },
        source: (!inbound).then(|| worker.shared.peer.clone()),
        destination: inbound.then(|| worker.shared.peer.clone()),
        service: match &cluster_info {
            Some(info) if info.service.is_some() => info.service.clone(),
            _ => istio::system_cluster(&name).and_then(|name| worker.service("", name, "")),
        },
        protocol: Protocol::Tcp,
        code: 0,
        flags: Flags::NONE,
        grpc_status: None,
        mtls: inbound && downstream.certificate.is_some(),
        principal: info
            .peer_certificate
            .filter(|_| inbound)
            .and_then(|certificate| certificate.identity())
            .map(Arc::from),
        overrides: istio::overrides(&downstream.metrics, &info),
    };

    let mut attempts = 0;
    let connected = match &cluster {
        // Without the box, this large future would add to the size of every connection's task.
        Some(cluster) => {
            Box::pin(connect(worker, &downstream, proxy, cluster, &mut attempts)).await
        }
        None => {
            stats.add(TcpStat::NoRoute);
            Err(ConnectFailure::new(
                Flags::NO_CLUSTER_FOUND,
                "cluster_not_found",
            ))
        }
    };
    let mut reason = String::new();
    match (connected, cluster_info) {
        (Ok(connected), Some(cluster)) => {
            if !inbound {
                labels.principal = connected.identity;
                labels.destination = connected
                    .host
                    .labels
                    .workload
                    .as_deref()
                    .map(|text| worker.peer(text));
            }
            worker.metrics.opened(labels.clone());
            let mut counter = Counter {
                stats: stats.clone(),
                cluster: cluster.stats.clone(),
                metrics: worker.metrics.clone(),
                labels,
                received: 0,
                sent: 0,
                reported: (0, 0),
                next_report: begin + REPORT_INTERVAL,
            };
            info.upstream_host = Some(connected.host.address);
            let _active = ActiveConnection::new(&cluster.stats);
            match join(
                &downstream,
                proxy,
                transport,
                connected.stream,
                &mut counter,
            )
            .await
            {
                tunnel::Outcome::Idle => stats.add(TcpStat::IdleTimeout),
                tunnel::Outcome::FirstFailed(_) => {
                    info.flags = Flags::DOWNSTREAM_CONNECTION_TERMINATION
                }
                tunnel::Outcome::SecondFailed(_) => {
                    info.flags = Flags::UPSTREAM_CONNECTION_TERMINATION
                }
                tunnel::Outcome::Finished => {}
            }
            info.bytes_received = counter.received;
            info.bytes_sent = counter.sent;
            counter.labels.flags = info.flags;
            counter.report(true);
        }
        (Err(failed), _) => {
            info.flags = failed.flags;
            info.response_code_details = failed.details;
            reason = failed.reason;
            labels.flags = failed.flags;
            worker.metrics.opened(labels.clone());
            worker.metrics.record_bytes(labels, 0, 0, true);
        }
        (Ok(_), None) => {}
    }

    info.upstream_transport_failure_reason = Some(&*reason).filter(|reason| !reason.is_empty());
    info.upstream_attempts = attempts;
    info.duration = Some(begin.elapsed());
    worker.access_log.log(&proxy.access_logs, &info);
}

/// Returns the access log fields that every connection has.
fn base_stream_info<'a>(
    worker: &Worker,
    downstream: &'a Downstream,
    begin: Instant,
) -> StreamInfo<'a> {
    StreamInfo {
        start_unix_nanos: worker.shared.unix_nanos(begin),
        downstream_remote_address: Some(downstream.peer),
        downstream_direct_remote_address: Some(downstream.direct_peer),
        downstream_local_address: Some(downstream.destination),
        requested_server_name: downstream.server_name.as_deref(),
        filter_chain_name: Some(&downstream.chain),
        connection_id: Some(downstream.id),
        tls_session: downstream.tls_session,
        peer_certificate: downstream.certificate.as_deref(),
        response_code: Some(0),
        ..StreamInfo::default()
    }
}

/// Writes the access log entry for a connection that authorization denied.
pub fn log_denied(worker: &Worker, downstream: &Downstream, proxy: &TcpProxy, details: &str) {
    let info = StreamInfo {
        connection_termination_details: Some(details),
        duration: Some(Duration::ZERO),
        ..base_stream_info(worker, downstream, Instant::now())
    };
    worker.access_log.log(&proxy.access_logs, &info);
}

async fn join(
    downstream: &Downstream,
    proxy: &TcpProxy,
    transport: Transport,
    upstream: Stream,
    counter: &mut Counter,
) -> tunnel::Outcome {
    let (io, input, unsent) = transport.into_parts();
    tunnel::ByteCounter::record(counter, input.len() as u64, 0);
    let first = Side { io, unsent };
    let second = Side {
        io: upstream,
        unsent: input.to_vec(),
    };
    let idle = Some(proxy.idle_timeout).filter(|timeout| !timeout.is_zero());
    let joined = tunnel::join(first, second, idle, counter);
    let max_duration_elapsed = async {
        match proxy.max_connection_duration {
            Some(max) => tokio::time::sleep(max).await,
            None => std::future::pending().await,
        }
    };
    let ended = std::pin::pin!(downstream.drain.closed());
    tokio::select! {
        outcome = joined => outcome,
        () = PollOnWake::new(ended) => tunnel::Outcome::Idle,
        () = max_duration_elapsed => tunnel::Outcome::Finished,
    }
}
