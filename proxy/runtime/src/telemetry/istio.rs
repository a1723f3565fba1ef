//! Istio standard metrics, with Istio's names and labels. Each worker records its own series, and a scrape merges them.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use trireme_metrics::Buckets;
use trireme_proxy_core::config::MetricOverride;
use trireme_proxy_core::flags::Flags;
use trireme_proxy_core::format::StreamInfo;
use trireme_sync::lock;

/// Envoy's default histogram buckets, which Istio also uses. The unit is milliseconds or bytes.
pub const BUCKETS: [f64; 19] = [
    0.5, 1.0, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1e3, 2.5e3, 5e3, 1e4, 3e4, 6e4, 3e5, 6e5,
    1.8e6, 3.6e6,
];
/// Maximum number of Istio metric series (distinct label sets) per worker thread. Normal traffic stays far below this
/// limit. At the limit, traffic that would create a new series is recorded with `unknown` label values.
const MAX_SERIES: usize = 4096;
/// Maximum length of a label value. The limit is needed because clients can control some label values.
const MAX_VALUE_BYTES: usize = 256;

/// Workload metadata used in metric labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// Workload name.
    pub workload: String,
    /// Namespace of the workload.
    pub namespace: String,
    /// The `service.istio.io/canonical-name` label, or else the app name.
    pub canonical_service: String,
    /// The `service.istio.io/canonical-revision` label, or else the version.
    pub canonical_revision: String,
    /// Cluster ID.
    pub cluster: String,
    /// The `app` label.
    pub app: String,
    /// The `version` label.
    pub version: String,
}

impl Peer {
    /// Parses `name;namespace;canonical;revision;cluster`, the format of endpoint metadata and the peer metadata
    /// header.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut parts = text.split(';').map(str::to_owned);
        let mut next = || parts.next().unwrap_or_default();
        let workload = next();
        let namespace = next();
        let canonical_service = next();
        let canonical_revision = next();
        let cluster = next();
        Self {
            app: canonical_service.clone(),
            version: canonical_revision.clone(),
            workload,
            namespace,
            canonical_service,
            canonical_revision,
            cluster,
        }
    }

    /// Formats the metadata as `name;namespace;canonical;revision;cluster`.
    #[must_use]
    pub fn compact(&self) -> String {
        format!(
            "{};{};{};{};{}",
            self.workload,
            self.namespace,
            self.canonical_service,
            self.canonical_revision,
            self.cluster
        )
    }
}

/// Destination service used in metric labels.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Service {
    /// Host name of the service.
    pub host: String,
    /// Service name.
    pub name: String,
    /// Namespace of the service.
    pub namespace: String,
}

/// The system clusters, which do not represent a service. For these clusters, Istio's metrics use the cluster name as
/// the service name.
const SYSTEM_CLUSTERS: [&str; 3] = [
    "BlackHoleCluster",
    "InboundPassthroughCluster",
    "PassthroughCluster",
];

/// Returns the service name to use in metrics if `name` is one of `SYSTEM_CLUSTERS`.
#[must_use]
pub fn system_cluster(name: &str) -> Option<&'static str> {
    SYSTEM_CLUSTERS.into_iter().find(|known| *known == name)
}

/// Returns the cluster name to report in metrics for one of Istio's two catch-all routes, `block_all` and `allow_any`,
/// which handle unknown hosts. Returns `None` for any other route name.
#[must_use]
pub fn system_cluster_of_route(name: &str) -> Option<&'static str> {
    match name {
        "block_all" => Some("BlackHoleCluster"),
        "allow_any" => Some("PassthroughCluster"),
        _ => None,
    }
}

/// The `reporter` label, which tells whether the client's or the server's proxy records the metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reporter {
    /// The client's proxy.
    Source,
    /// The server's proxy.
    Destination,
}

/// The `request_protocol` label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    /// HTTP.
    Http,
    /// gRPC.
    Grpc,
    /// TCP.
    Tcp,
}

/// The labels of one series.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Labels {
    /// Whether the client's or the server's proxy records the series.
    pub reporter: Reporter,
    /// The client workload, or `None` if unknown.
    pub source: Option<Arc<Peer>>,
    /// The server workload, or `None` if unknown.
    pub destination: Option<Arc<Peer>>,
    /// The destination service.
    pub service: Option<Arc<Service>>,
    /// The request protocol.
    pub protocol: Protocol,
    /// Response status, or 0 if there was no response.
    pub code: u16,
    /// Envoy's response flags.
    pub flags: Flags,
    /// The gRPC status code.
    pub grpc_status: Option<u8>,
    /// True if the client authenticated with mTLS.
    pub mtls: bool,
    /// The peer's verified identity.
    pub principal: Option<Arc<str>>,
    /// Configured customizations of this series, such as added or removed labels. They are applied when the metrics are
    /// scraped.
    pub overrides: Vec<MetricOverride<Box<str>>>,
}

/// Evaluates a filter chain's metric overrides for one request or connection.
#[must_use]
pub fn overrides(all: &[MetricOverride], info: &StreamInfo<'_>) -> Vec<MetricOverride<Box<str>>> {
    let clipped =
        |value: String| -> Box<str> { value[..value.floor_char_boundary(MAX_VALUE_BYTES)].into() };
    all.iter()
        .map(|one| one.map(|format| clipped(format.render(info))))
        .collect()
}

impl std::hash::Hash for Labels {
    /// Hashes the workload and service labels by `Arc` pointer instead of by content, because that is cheaper. Equal
    /// values in different `Arc`s therefore form separate metric series. Such series are merged when the metrics are
    /// scraped.
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        fn address<T, H: std::hash::Hasher>(shared: Option<&Arc<T>>, state: &mut H) {
            state.write_usize(shared.map_or(0, |shared| Arc::as_ptr(shared) as usize));
        }
        address(self.source.as_ref(), state);
        address(self.destination.as_ref(), state);
        address(self.service.as_ref(), state);
        self.reporter.hash(state);
        self.protocol.hash(state);
        self.code.hash(state);
        self.flags.hash(state);
        self.grpc_status.hash(state);
        self.overrides.hash(state);
    }
}

/// A histogram with the bounds in [`BUCKETS`].
pub type Histogram = Buckets<{ BUCKETS.len() }>;

/// The values of one series.
#[derive(Clone, Debug, Default)]
pub struct Series {
    /// Number of requests.
    pub requests: u64,
    /// Request durations in milliseconds.
    pub duration_ms: Histogram,
    /// Request body sizes.
    pub request_bytes: Histogram,
    /// Response body sizes.
    pub response_bytes: Histogram,
    /// TCP connections opened.
    pub opened: u64,
    /// TCP connections closed.
    pub closed: u64,
    /// Bytes from the client.
    pub received_bytes: u64,
    /// Bytes to the client.
    pub sent_bytes: u64,
}

impl Series {
    pub(super) fn merge(&mut self, other: &Series) {
        self.requests += other.requests;
        self.duration_ms.merge(&other.duration_ms);
        self.request_bytes.merge(&other.request_bytes);
        self.response_bytes.merge(&other.response_bytes);
        self.opened += other.opened;
        self.closed += other.closed;
        self.received_bytes += other.received_bytes;
        self.sent_bytes += other.sent_bytes;
    }
}

/// The Istio metrics of one worker.
#[derive(Debug, Default)]
pub struct Metrics(Mutex<HashMap<Labels, Box<Series>, Hashing>>);

/// A deterministic hasher. A hash that resists HashDoS is not needed: even if clients control the labels, the number of
/// series is bounded, which also bounds the cost of collisions.
type Hashing = trireme_http_codec::FastHashBuilder;

impl Metrics {
    fn with(&self, labels: Labels, change: impl FnOnce(&mut Series)) {
        let mut all = lock(&self.0);
        if let Some(series) = all.get_mut(&labels) {
            return change(series);
        }
        let labels = if all.len() < MAX_SERIES {
            labels
        } else {
            Labels {
                source: None,
                destination: None,
                service: None,
                flags: Flags::NONE,
                grpc_status: None,
                principal: None,
                overrides: labels
                    .overrides
                    .iter()
                    .map(|metric_override| metric_override.map(|_| Box::default()))
                    .collect(),
                ..labels
            }
        };
        change(all.entry(labels).or_default());
    }

    /// Counts a finished request.
    pub fn request(
        &self,
        labels: Labels,
        duration: Duration,
        request_bytes: u64,
        response_bytes: u64,
    ) {
        #[allow(clippy::cast_precision_loss)]
        self.with(labels, |series| {
            series.requests += 1;
            series
                .duration_ms
                .observe(&BUCKETS, duration.as_secs_f64() * 1e3);
            series.request_bytes.observe(&BUCKETS, request_bytes as f64);
            series
                .response_bytes
                .observe(&BUCKETS, response_bytes as f64);
        });
    }

    /// Counts an opened connection.
    pub fn opened(&self, labels: Labels) {
        self.with(labels, |series| series.opened += 1);
    }

    /// Adds a TCP connection's transferred bytes and, if `closed`, counts its end.
    pub fn record_bytes(&self, labels: Labels, received: u64, sent: u64, closed: bool) {
        self.with(labels, |series| {
            series.received_bytes += received;
            series.sent_bytes += sent;
            series.closed += u64::from(closed);
        });
    }

    /// Adds this worker's series to `all`.
    pub fn merge_into(&self, all: &mut BTreeMap<Labels, Series>) {
        let local = lock(&self.0);
        for (labels, series) in &*local {
            all.entry(labels.clone()).or_default().merge(series);
        }
    }
}
