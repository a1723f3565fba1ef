//! What our own proxy tells its server about traffic, on a stream beside that of its configuration: figures and single
//! requests while somebody looks, and sampled spans. Between servers, and to people, the same goes as JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::pb::envoy::config::core::v3::Node;

/// Among Envoy's services, since a proxy's token is good for those alone.
pub const SERVICE: &str = "envoy.service.trireme.v1.Reports";
/// Its one method: a stream of [`Report`] for one of [`ReportSubscription`].
pub const PATH: &str = "/envoy.service.trireme.v1.Reports/Stream";
/// Between two reports, while there is something to say.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Flows in a report, and ejected hosts: a workload speaks with a few dozen others in a second.
pub const MAX_FLOWS: usize = 512;
/// Tapped requests in a report, and spans: more than anybody reads, and little work for a server.
pub const MAX_CALLS: usize = 100;
/// Bytes of a text: the longest name in DNS fits.
pub const MAX_TEXT_BYTES: usize = 256;
/// Outcomes that one flow tells apart.
const MAX_OUTCOMES: usize = 16;
/// Buckets from a duration to its double: the middle of one is within 9 % of all that is in it.
const BUCKETS_PER_DOUBLING: f64 = 4.0;
/// The last bucket, of more than an hour.
const MAX_BUCKET: u32 = 128;

/// What a server wants to hear from now on.
#[derive(Clone, PartialEq, Message)]
pub struct ReportSubscription {
    /// Flows and ejected hosts.
    #[prost(bool, tag = "1")]
    pub figures: bool,
    /// The requests that one of these takes.
    #[prost(message, repeated, tag = "2")]
    pub taps: Vec<Filter>,
}

/// Which requests are meant; what is empty means any.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Filter {
    #[prost(string, tag = "1")]
    pub method: String,
    /// How the path begins.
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

/// What has happened since the last one.
#[derive(Clone, PartialEq, Message)]
pub struct Report {
    /// In the first alone.
    #[prost(message, optional, tag = "1")]
    pub node: Option<Node>,
    #[prost(message, repeated, tag = "2")]
    pub flows: Vec<Flow>,
    /// All that are ejected now.
    #[prost(message, repeated, tag = "3")]
    pub ejected: Vec<Ejected>,
    #[prost(message, repeated, tag = "4")]
    pub tapped: Vec<Call>,
    /// Tapped requests that there was no room for.
    #[prost(uint32, tag = "5")]
    pub skipped: u32,
    #[prost(message, repeated, tag = "6")]
    pub spans: Vec<Call>,
}

/// A workload; one without a name is unknown.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Party {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub name: String,
}

/// From whom to whom, and by what.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowKey {
    /// The destination's proxy tells of it; else the source's.
    #[prost(bool, tag = "1")]
    pub inbound: bool,
    #[prost(message, required, tag = "2")]
    pub source: Party,
    #[prost(message, required, tag = "3")]
    pub destination: Party,
    /// The host that was asked for.
    #[prost(string, tag = "4")]
    pub service: String,
    #[prost(string, tag = "5")]
    pub route: String,
    #[prost(string, tag = "6")]
    pub subset: String,
    /// Plain connections, not requests.
    #[prost(bool, tag = "7")]
    pub tcp: bool,
    /// The source has shown who it is; only the destination knows.
    #[prost(bool, tag = "8")]
    pub mutual: bool,
}

impl FlowKey {
    /// Whose proxy tells of it.
    pub fn reporter(&self) -> &Party {
        match self.inbound {
            true => &self.destination,
            false => &self.source,
        }
    }
}

/// What went one way.
#[derive(Clone, PartialEq, Message)]
pub struct Flow {
    #[prost(message, required, tag = "1")]
    pub way: FlowKey,
    #[prost(message, required, tag = "2")]
    pub counts: Counts,
}

/// Requests or connections, counted so that any two can be added.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    #[prost(uint64, tag = "1")]
    pub total: u64,
    #[prost(uint64, tag = "2")]
    pub failed: u64,
    /// In both directions.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// By bucket.
    #[prost(btree_map = "uint32, uint64", tag = "4")]
    pub durations: BTreeMap<u32, u64>,
    /// By status and flags, such as `503 UH`.
    #[prost(btree_map = "string, uint64", tag = "5")]
    pub outcomes: BTreeMap<String, u64>,
}

fn increment(count: &mut u64, by: u64) {
    *count = count.saturating_add(by);
}

impl Counts {
    /// Counts one request.
    pub fn request(&mut self, outcome: &str, failed: bool, duration: Duration, bytes: u64) {
        let microseconds = (duration.as_secs_f64() * 1e6).max(1.0);
        increment(&mut self.total, 1);
        increment(&mut self.failed, failed.into());
        increment(&mut self.bytes, bytes);
        self.add_duration((microseconds.log2() * BUCKETS_PER_DOUBLING) as u32, 1);
        self.add_outcome(outcome, 1);
    }

    /// The sum keeps to the limits, whatever `other` holds.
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

    /// The time within which this share of the requests was answered; none without requests.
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

/// A host that a proxy sends nothing to for its failures.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Ejected {
    #[prost(message, required, tag = "1")]
    pub way: FlowKey,
    #[prost(string, tag = "2")]
    pub address: String,
}

/// One request as one proxy saw it: a line of a tap, or a span.
#[derive(Clone, PartialEq, Message, Serialize, Deserialize)]
#[serde(default)]
pub struct Call {
    #[prost(message, required, tag = "1")]
    #[serde(flatten)]
    pub way: FlowKey,
    /// The reporter's; its server says it.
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
    /// Without its query, where secrets travel.
    #[prost(string, tag = "7")]
    pub path: String,
    /// Status and flags.
    #[prost(string, tag = "8")]
    pub outcome: String,
    #[prost(bool, tag = "9")]
    pub failed: bool,
    /// Why the answer is as it is, as `%RESPONSE_CODE_DETAILS%` has it.
    #[prost(string, tag = "10")]
    pub details: String,
    /// The other side's.
    #[prost(string, tag = "11")]
    pub address: String,
    #[prost(uint32, tag = "12")]
    pub attempts: u32,
    /// In hex, as the next two; empty where it is not traced.
    #[prost(string, tag = "13")]
    pub trace: String,
    #[prost(string, tag = "14")]
    pub span: String,
    #[prost(string, tag = "15")]
    pub parent: String,
}

/// As much of a text as a report carries.
pub fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}
