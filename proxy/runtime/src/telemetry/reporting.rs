//! Reports live traffic data to the control plane, for the dashboard and for `trireme mesh top` and `trireme mesh tap`.
//! The proxy collects this data only while the connected control plane server subscribes to it. A report is sent once a
//! second. Reports also carry the trace spans that the server stores. Without a subscription, the proxy only
//! reports its request totals, which it takes from the metrics that it keeps anyway.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::Notify;
use trireme_http_codec::h2;
use trireme_proto_telemetry::report::{
    Call, Counts, Ejected, Flow, FlowKey, MAX_CALLS, MAX_FLOWS, PATH, Party, REPORT_INTERVAL,
    Report, ReportSubscription, Totals, truncated,
};
use trireme_proxy_core::config::PathMatch;
use trireme_proxy_core::exchange::{Exchange, Outcome};
use trireme_proxy_core::span::SpanIds;
use trireme_proxy_xds::pb::envoy::config::core::v3::Node;
use trireme_sync::lock;

use super::istio::{Labels, Peer, Protocol, Reporter};
use crate::grpc::{self, Requests, Responses, StreamError};
use crate::shared::Shared;

/// gRPC statuses that count as server failures: UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and
/// DATA_LOSS.
const GRPC_FAILURES: [u8; 6] = [2, 4, 12, 13, 14, 15];
/// The gRPC status code UNIMPLEMENTED. A control plane server returns it if it does not accept traffic reports, because
/// it runs an older release or is not a Trireme server.
const UNIMPLEMENTED: &str = "12";
/// Delay before a closed report stream is reopened on the same connection.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// Interval between reports of request totals. It divides the history's step of one minute.
const TOTALS_INTERVAL: Duration = Duration::from_secs(20);

/// Data collected for the next report.
#[derive(Debug, Default)]
pub struct Reports {
    watched: AtomicBool,
    pending: Mutex<PendingReport>,
    wakeup: Notify,
}

#[derive(Debug, Default)]
struct PendingReport {
    subscription: ReportSubscription,
    flows: BTreeMap<FlowKey, Counts>,
    report: Report,
}

impl Reports {
    fn set_subscription(&self, subscription: ReportSubscription) {
        self.watched
            .store(subscription != ReportSubscription::default(), Relaxed);
        lock(&self.pending).subscription = subscription;
        self.wakeup.notify_one();
    }

    /// Adds a finished request to the next traffic report for the control plane. `bytes` is the combined size of the
    /// request and response bodies. `span` is `Some` if the request's trace span must be sent to the control plane too.
    #[inline]
    pub fn record(
        &self,
        labels: &Labels,
        exchange: &Exchange,
        outcome: &Outcome,
        bytes: u64,
        span: Option<SpanIds>,
    ) {
        if span.is_some() || self.watched.load(Relaxed) {
            self.collect(labels, exchange, outcome, bytes, span);
        }
    }

    fn collect(
        &self,
        labels: &Labels,
        exchange: &Exchange,
        outcome: &Outcome,
        bytes: u64,
        span: Option<SpanIds>,
    ) {
        let cluster = exchange
            .cluster()
            .map_or("", |cluster| &*cluster.config.name);
        let key = FlowKey {
            route: truncated(&route(exchange)).to_owned(),
            subset: subset_and_host(cluster).0.to_owned(),
            ..flow_key(labels)
        };
        let failed = is_failure(labels);
        let label = outcome_label(labels);
        let head = exchange.head();
        let method = head.method.as_str();
        let path = head.path.path();
        let address = match key.inbound {
            true => Some(exchange.remote()),
            false => exchange.host().map(|host| host.address),
        };
        let hex = |id: Option<u64>| id.map(|id| format!("{id:016x}")).unwrap_or_default();
        let call = || Call {
            way: key.clone(),
            pod: String::new(),
            start_unix_us: exchange.stream_info(None).start_unix_nanos / 1000,
            duration_us: u64::try_from(outcome.duration.as_micros()).unwrap_or(u64::MAX),
            method: truncated(method).to_owned(),
            authority: truncated(head.authority()).to_owned(),
            path: truncated(path).to_owned(),
            outcome: label.clone(),
            failed,
            details: truncated(exchange.details()).to_owned(),
            address: address
                .map(|address| address.to_string())
                .unwrap_or_default(),
            attempts: outcome.attempts,
            trace: span
                .map(|span| format!("{:032x}", span.trace))
                .unwrap_or_default(),
            span: hex(span.map(|span| span.span)),
            parent: hex(span.and_then(|span| span.parent)),
        };

        let PendingReport {
            subscription,
            flows,
            report,
        } = &mut *lock(&self.pending);
        if span.is_some() && report.spans.len() < MAX_CALLS {
            report.spans.push(call());
            self.wakeup.notify_one();
        }

        if subscription
            .taps
            .iter()
            .any(|tap| tap.matches(method, path, failed))
        {
            match report.tapped.len() < MAX_CALLS {
                true => report.tapped.push(call()),
                false => report.skipped = report.skipped.saturating_add(1),
            }
        }

        if subscription.figures && (flows.len() < MAX_FLOWS || flows.contains_key(&key)) {
            let counts = flows.entry(key).or_default();
            counts.request(&label, failed, outcome.duration, bytes);
        }
    }
}

fn party(peer: Option<&Peer>) -> Party {
    peer.map_or_else(Party::default, |peer| Party {
        namespace: truncated(&peer.namespace).to_owned(),
        name: truncated(&peer.workload).to_owned(),
    })
}

fn flow_key(labels: &Labels) -> FlowKey {
    FlowKey {
        inbound: labels.reporter == Reporter::Destination,
        source: party(labels.source.as_deref()),
        destination: party(labels.destination.as_deref()),
        service: labels
            .service
            .as_ref()
            .map_or("", |service| truncated(&service.host))
            .to_owned(),
        tcp: labels.protocol == Protocol::Tcp,
        mutual: labels.mtls,
        ..FlowKey::default()
    }
}

fn outcome_label(labels: &Labels) -> String {
    let status = match labels.grpc_status {
        Some(status) => format!("grpc-{status}"),
        None => labels.code.to_string(),
    };
    match labels.flags.is_empty() {
        true => status,
        false => format!("{status} {}", labels.flags),
    }
}

/// Returns the route's name, or its path pattern if it has no name.
fn route(exchange: &Exchange) -> String {
    let Some(route) = exchange.matched_route().map(|matched| matched.route()) else {
        return String::new();
    };
    match &route.matches.path {
        _ if !route.name.is_empty() => route.name.to_string(),
        PathMatch::Exact(path) => path.to_string(),
        PathMatch::Prefix(path) | PathMatch::SeparatedPrefix(path) => format!("{path}*"),
        PathMatch::Regex(regex) | PathMatch::Template(regex) => regex.source().to_owned(),
        PathMatch::Connect => "CONNECT".to_owned(),
    }
}

/// Extracts the subset and host from a cluster name of the form `outbound|PORT|SUBSET|HOST`.
fn subset_and_host(cluster: &str) -> (&str, &str) {
    let mut parts = cluster.split('|').skip(2);
    parts.next().zip(parts.next()).unwrap_or(("", cluster))
}

fn ejected(shared: &Shared) -> Vec<Ejected> {
    let mut all = Vec::new();
    let live = shared.live();
    for cluster in live.in_use() {
        let (subset, service) = subset_and_host(&cluster.config.name);
        for host in cluster.members.iter().filter(|host| host.is_ejected()) {
            let workload = host.labels.workload.as_deref().map(Peer::parse);
            let key = FlowKey {
                source: party(Some(&shared.peer)),
                destination: party(workload.as_ref()),
                service: service.to_owned(),
                subset: subset.to_owned(),
                ..FlowKey::default()
            };
            all.push(Ejected {
                way: key,
                address: host.address.to_string(),
            });
        }
    }
    all.truncate(MAX_FLOWS);
    all
}

/// Returns the TCP connection and byte counts of each traffic flow, accumulated since the proxy started. The traffic
/// reports sample these totals periodically. TCP connections are long-lived, so counting each one only when it closes
/// would report its traffic too late.
fn connections(shared: &Shared) -> BTreeMap<FlowKey, Counts> {
    let mut all = BTreeMap::<FlowKey, Counts>::new();
    for (labels, series) in shared.istio() {
        if labels.protocol == Protocol::Tcp {
            let counts = all.entry(flow_key(&labels)).or_default();
            counts.total += series.opened;
            counts.failed += series.opened * u64::from(!labels.flags.is_empty());
            counts.bytes += series.received_bytes + series.sent_bytes;
        }
    }
    all
}

fn deltas(before: &BTreeMap<FlowKey, Counts>, now: &BTreeMap<FlowKey, Counts>) -> Vec<Flow> {
    let none = Counts::default();
    let changed = now.iter().filter_map(|(key, now)| {
        let before = before.get(key).unwrap_or(&none);
        let counts = Counts {
            total: now.total.saturating_sub(before.total),
            failed: now.failed.saturating_sub(before.failed),
            bytes: now.bytes.saturating_sub(before.bytes),
            ..Counts::default()
        };
        (counts != none).then(|| Flow {
            way: key.clone(),
            counts,
        })
    });
    changed.collect()
}

async fn send_reports(shared: &Shared, requests: &Requests) -> Result<!, StreamError> {
    let reports = &shared.reports;
    let mut last_totals = None;
    loop {
        if !reports.watched.load(Relaxed) {
            last_totals = None;
            reports.wakeup.notified().await;
        }
        tokio::time::sleep(REPORT_INTERVAL).await;

        let (metrics_requested, flows, mut report) = {
            let PendingReport {
                subscription,
                flows,
                report,
            } = &mut *lock(&reports.pending);
            (
                subscription.figures,
                std::mem::take(flows),
                std::mem::take(report),
            )
        };

        let before = std::mem::replace(
            &mut last_totals,
            metrics_requested.then(|| connections(shared)),
        );
        if let Some(now) = &last_totals {
            let flows = flows
                .into_iter()
                .map(|(key, counts)| Flow { way: key, counts });
            let tcp = deltas(before.as_ref().unwrap_or(now), now);
            report.flows = flows.chain(tcp).take(MAX_FLOWS).collect();
            report.ejected = ejected(shared);
        }

        if report != Report::default() {
            requests.send(&report).await?;
        }
    }
}

/// Receives the control plane server's subscriptions, which specify what traffic data the proxy must report. Dropping
/// the guard clears the current subscription.
struct SubscriptionGuard<'a>(&'a Reports);

impl SubscriptionGuard<'_> {
    async fn receive(self, mut subscriptions: Responses) -> Result<!, StreamError> {
        loop {
            self.0.set_subscription(subscriptions.next().await?);
        }
    }
}

impl Drop for SubscriptionGuard<'_> {
    fn drop(&mut self) {
        self.0.set_subscription(ReportSubscription::default());
    }
}

/// Sends reports over a connection to a server until the future is dropped.
pub async fn serve(
    shared: &Shared,
    sender: &h2::Sender,
    https: bool,
    server: &str,
    token: Option<&str>,
    node: Node,
) -> ! {
    let first = Report {
        node: Some(node),
        ..Report::default()
    };
    loop {
        let error = match grpc::open(sender, https, server, PATH, token, &first).await {
            Ok((requests, subscriptions)) => tokio::select! {
                biased;
                Err(error) = SubscriptionGuard(&shared.reports).receive(subscriptions) => error,
                Err(error) = send_reports(shared, &requests) => error,
                Err(error) = send_totals(shared, &requests) => error,
            },
            Err(error) => error,
        };
        tracing::debug!(%server, %error, "the telemetry report stream ended");
        if matches!(&error, StreamError::Grpc { code, .. } if code == UNIMPLEMENTED) {
            std::future::pending::<!>().await;
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

fn is_failure(labels: &Labels) -> bool {
    !(100..500).contains(&labels.code)
        || labels
            .grpc_status
            .is_some_and(|status| GRPC_FAILURES.contains(&status))
}

/// Returns the totals of the received and of the sent requests since the proxy started.
fn totals(shared: &Shared) -> [Totals; 2] {
    let mut totals = [Totals::default(); 2];
    for (labels, series) in shared.istio() {
        totals[usize::from(labels.reporter == Reporter::Source)].add(Totals {
            requests: series.requests,
            failed: series.requests * u64::from(is_failure(&labels)),
            duration_us: (series.duration_ms.sum() * 1000.0) as u64,
        });
    }
    totals
}

async fn send_totals(shared: &Shared, requests: &Requests) -> Result<!, StreamError> {
    let mut before = totals(shared);
    loop {
        tokio::time::sleep(TOTALS_INTERVAL).await;
        let now = totals(shared);
        let [received, sent] = [0, 1].map(|side| now[side].since(before[side]));
        before = now;
        if received.or(sent).is_some() {
            requests
                .send(&Report {
                    received,
                    sent,
                    ..Report::default()
                })
                .await?;
        }
    }
}
