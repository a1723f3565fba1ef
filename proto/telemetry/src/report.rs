//! Traffic reports that the Trireme proxy sends to its control plane server, on a gRPC stream separate from xDS.
//! Reports carry sampled trace spans. While a user is watching live traffic, they also carry metrics and details of
//! individual requests (tap). The same types are serialized as JSON when servers exchange this data or return it to
//! users.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;
use serde::{Deserialize, Serialize};
use trireme_envoy::envoy::config::core::v3::Node;

/// The gRPC service name. It has the `envoy.service` prefix because a proxy's token is valid only for gRPC services
/// with that prefix.
pub const SERVICE: &str = "envoy.service.trireme.v1.Reports";
/// Path of the service's only method, a bidirectional stream: the proxy sends [`Report`] and receives
/// [`ReportSubscription`].
pub const PATH: &str = "/envoy.service.trireme.v1.Reports/Stream";
/// Interval between reports while there is data to report.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of traffic flows in one report. A flow is a combination of source, destination, service and route.
/// The same limit applies to the number of ejected hosts. For comparison, a workload typically talks to a few dozen
/// peers per second.
pub const MAX_FLOWS: usize = 512;
/// Maximum number of individual requests that one traffic report carries for a user's live request view (tap). The same
/// limit applies to the number of spans. It is more than a user can read in one report interval, but small enough for a
/// server to process cheaply.
pub const MAX_CALLS: usize = 100;
/// Maximum length of a string in a report. The limit is large enough for the longest possible DNS name.
pub const MAX_TEXT_BYTES: usize = 256;
/// Maximum number of distinct response outcomes that are counted for one traffic flow. An outcome is a status code with
/// its response flags, such as `503 UH`.
const MAX_OUTCOMES: usize = 16;
/// Number of histogram buckets per doubling of the duration. A bucket's midpoint is within 9% of every value in the
/// bucket.
const BUCKETS_PER_DOUBLING: f64 = 4.0;
/// Index of the last histogram bucket, for durations of more than an hour.
const MAX_BUCKET: u32 = 128;

/// The data that a server requests from a proxy. Each subscription replaces the previous subscription.
#[derive(Clone, PartialEq, Message)]
pub struct ReportSubscription {
    /// True if the proxy must report request counts and latencies for each traffic flow, and the hosts that outlier
    /// detection has ejected.
    #[prost(bool, tag = "1")]
    pub figures: bool,
    /// Filters of the users who are watching individual requests live (tap). The proxy reports each request that
    /// matches any of the filters.
    #[prost(message, repeated, tag = "2")]
    pub taps: Vec<Filter>,
}

/// Selects which individual requests a proxy reports to a user who is watching them live (tap). An empty field matches
/// all requests.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Filter {
    #[prost(string, tag = "1")]
    pub method: String,
    /// Path prefix.
    #[prost(string, tag = "2")]
    pub path: String,
    #[prost(bool, tag = "3")]
    pub only_failed: bool,
}

impl Filter {
    pub fn matches(&self, method: &str, path: &str, failed: bool) -> bool {
        (self.method.is_empty() || self.method.eq_ignore_ascii_case(method))
            && path.starts_with(&self.path)
            && (failed || !self.only_failed)
    }
}

/// A proxy's traffic data since its previous report.
#[derive(Clone, PartialEq, Message)]
pub struct Report {
    /// Identifies the proxy. Set only in the first report of a stream.
    #[prost(message, optional, tag = "1")]
    pub node: Option<Node>,
    #[prost(message, repeated, tag = "2")]
    pub flows: Vec<Flow>,
    /// All hosts that are currently ejected.
    #[prost(message, repeated, tag = "3")]
    pub ejected: Vec<Ejected>,
    #[prost(message, repeated, tag = "4")]
    pub tapped: Vec<Call>,
    /// Number of requests that matched a tap filter but were left out, because the report already had its maximum
    /// number of requests.
    #[prost(uint32, tag = "5")]
    pub skipped: u32,
    #[prost(message, repeated, tag = "6")]
    pub spans: Vec<Call>,
    /// The requests that the proxy received since its last report of totals.
    #[prost(message, optional, tag = "7")]
    pub received: Option<Totals>,
    /// The requests that it sent in the same period.
    #[prost(message, optional, tag = "8")]
    pub sent: Option<Totals>,
}

/// A source or destination workload. An empty name means that the workload is unknown.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Party {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub name: String,
}

/// Identifies a traffic flow by source, destination, service and route.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowKey {
    /// True if the destination's proxy reports the flow, and false if the source's proxy reports it.
    #[prost(bool, tag = "1")]
    pub inbound: bool,
    #[prost(message, required, tag = "2")]
    pub source: Party,
    #[prost(message, required, tag = "3")]
    pub destination: Party,
    /// The requested host.
    #[prost(string, tag = "4")]
    pub service: String,
    #[prost(string, tag = "5")]
    pub route: String,
    #[prost(string, tag = "6")]
    pub subset: String,
    /// True if the flow counts TCP connections instead of requests.
    #[prost(bool, tag = "7")]
    pub tcp: bool,
    /// True if the source authenticated with mTLS. Only the destination can report this.
    #[prost(bool, tag = "8")]
    pub mutual: bool,
}

impl FlowKey {
    /// Returns the workload whose proxy reports the flow.
    pub fn reporter(&self) -> &Party {
        match self.inbound {
            true => &self.destination,
            false => &self.source,
        }
    }
}

/// Traffic counts for one flow.
#[derive(Clone, PartialEq, Message)]
pub struct Flow {
    #[prost(message, required, tag = "1")]
    pub way: FlowKey,
    #[prost(message, required, tag = "2")]
    pub counts: Counts,
}

/// Request or connection counters. Two `Counts` values can be merged by adding their counters.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    #[prost(uint64, tag = "1")]
    pub total: u64,
    #[prost(uint64, tag = "2")]
    pub failed: u64,
    /// Total bytes in both directions.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// Duration histogram: count per bucket index.
    #[prost(btree_map = "uint32, uint64", tag = "4")]
    pub durations: BTreeMap<u32, u64>,
    /// Count per status code and response flags, such as `503 UH`.
    #[prost(btree_map = "string, uint64", tag = "5")]
    pub outcomes: BTreeMap<String, u64>,
}

fn increment(count: &mut u64, by: u64) {
    *count = count.saturating_add(by);
}

impl Counts {
    /// Records one request.
    pub fn request(&mut self, outcome: &str, failed: bool, duration: Duration, bytes: u64) {
        let microseconds = (duration.as_secs_f64() * 1e6).max(1.0);
        increment(&mut self.total, 1);
        increment(&mut self.failed, failed.into());
        increment(&mut self.bytes, bytes);
        self.add_duration((microseconds.log2() * BUCKETS_PER_DOUBLING) as u32, 1);
        self.add_outcome(outcome, 1);
    }

    /// Merges `other` into these counts. The limits on the number of histogram buckets and outcomes are enforced even
    /// if `other` exceeds them.
    pub fn add(&mut self, other: &Counts) {
        increment(&mut self.total, other.total);
        increment(&mut self.failed, other.failed.min(other.total));
        increment(&mut self.bytes, other.bytes);
        for (bucket, count) in &other.durations {
            self.add_duration(*bucket, *count);
        }
        for (outcome, count) in &other.outcomes {
            self.add_outcome(truncated(outcome), *count);
        }
    }

    fn add_duration(&mut self, bucket: u32, count: u64) {
        increment(
            self.durations.entry(bucket.min(MAX_BUCKET)).or_default(),
            count,
        );
    }

    fn add_outcome(&mut self, outcome: &str, count: u64) {
        if let Some(existing) = self.outcomes.get_mut(outcome) {
            increment(existing, count);
        } else if self.outcomes.len() < MAX_OUTCOMES {
            self.outcomes.insert(outcome.to_owned(), count);
        }
    }

    /// Returns the latency quantile in milliseconds, or `None` if no requests were recorded.
    pub fn quantile_ms(&self, share: f64) -> Option<f64> {
        let all: f64 = self.durations.values().map(|count| *count as f64).sum();
        let mut cumulative = 0.0;
        let (bucket, _) = self.durations.iter().find(|(_, count)| {
            cumulative += **count as f64;
            cumulative >= all * share
        })?;
        Some(((f64::from(*bucket) + 0.5) / BUCKETS_PER_DOUBLING).exp2() / 1e3)
    }
}

/// A host that a proxy has ejected through outlier detection.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Ejected {
    #[prost(message, required, tag = "1")]
    pub way: FlowKey,
    #[prost(string, tag = "2")]
    pub address: String,
}

/// One request as observed by one proxy. The same message type carries requests for the live request view (tap) and
/// trace spans.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Call {
    #[prost(message, required, tag = "1")]
    #[serde(flatten)]
    pub way: FlowKey,
    /// The pod whose proxy reported the request. The control plane server fills in this field.
    #[prost(string, tag = "2")]
    pub pod: String,
    #[prost(uint64, tag = "3")]
    pub start_unix_us: u64,
    #[prost(uint64, tag = "4")]
    pub duration_us: u64,
    #[prost(string, tag = "5")]
    pub method: String,
    #[prost(string, tag = "6")]
    pub authority: String,
    /// The request path. The query string is omitted because it may contain secrets.
    #[prost(string, tag = "7")]
    pub path: String,
    /// Status code and response flags.
    #[prost(string, tag = "8")]
    pub outcome: String,
    #[prost(bool, tag = "9")]
    pub failed: bool,
    /// The response code details, as in `%RESPONSE_CODE_DETAILS%`.
    #[prost(string, tag = "10")]
    pub details: String,
    /// The peer's address.
    #[prost(string, tag = "11")]
    pub address: String,
    #[prost(uint32, tag = "12")]
    pub attempts: u32,
    /// The trace ID in hex. Empty if the request is not traced. The `span` and `parent` IDs are also in hex.
    #[prost(string, tag = "13")]
    pub trace: String,
    #[prost(string, tag = "14")]
    pub span: String,
    #[prost(string, tag = "15")]
    pub parent: String,
}

/// Truncates a string to [`MAX_TEXT_BYTES`] at a character boundary.
pub fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

/// A summary of requests, for the dashboard's history.
#[derive(Clone, Copy, PartialEq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Totals {
    #[prost(uint64, tag = "1")]
    pub requests: u64,
    #[prost(uint64, tag = "2")]
    pub failed: u64,
    #[prost(uint64, tag = "3")]
    pub duration_us: u64,
}

impl Totals {
    pub fn add(&mut self, other: Totals) {
        increment(&mut self.requests, other.requests);
        increment(&mut self.failed, other.failed.min(other.requests));
        increment(&mut self.duration_us, other.duration_us);
    }

    /// Returns the increase since `before`, if there were any requests.
    pub fn since(self, before: Totals) -> Option<Totals> {
        (self.requests > before.requests).then(|| Totals {
            requests: self.requests - before.requests,
            failed: self.failed.saturating_sub(before.failed),
            duration_us: self.duration_us.saturating_sub(before.duration_us),
        })
    }
}
