//! API server metrics in the Prometheus text format, using kube-apiserver's names where they exist.

mod replica;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use trireme_metrics::{Encoder, Family, Labels, MetricType};
use trireme_raft::Replica;

/// Upper bounds of the latency histogram, in seconds.
const BUCKETS: [f64; 10] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.5, 1.0, 5.0];
/// Maximum number of series of the request counter, which has the labels verb, resource and code. All kinds and
/// subresources, combined with all verbs and the usual response codes, need fewer than 1,000 series. Beyond the limit,
/// requests are counted under the resource `other`.
const MAX_SERIES: usize = 4096;

#[derive(Default)]
struct Histogram {
    /// Observations per bucket, not cumulative.
    counts: [u64; BUCKETS.len()],
    sum_seconds: f64,
    total: u64,
}

impl Histogram {
    fn add(&mut self, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64();
        self.sum_seconds += seconds;
        self.total += 1;
        if let Some(bucket) = BUCKETS.iter().position(|bound| seconds <= *bound) {
            self.counts[bucket] += 1;
        }
    }

    fn write(&self, family: &mut Family<'_>, labels: &Labels) {
        let buckets = BUCKETS.into_iter().zip(self.counts);
        family.histogram(labels, buckets, self.sum_seconds, self.total);
    }
}

#[derive(Default)]
struct Series {
    requests: BTreeMap<(&'static str, String, u16), u64>,
    latency: BTreeMap<&'static str, Histogram>,
    /// Latency by webhook name and by whether the call succeeded.
    webhooks: BTreeMap<(String, bool), Histogram>,
}

/// A function that writes metrics of the program that embeds the API server.
type ExtraMetrics = Box<dyn Fn(&mut Encoder<'_>) + Send + Sync>;

#[derive(Default)]
pub(crate) struct Metrics {
    pub extra: OnceLock<ExtraMetrics>,
    rows: Mutex<Series>,
    connections: Arc<AtomicI64>,
    watchers: Arc<AtomicI64>,
    watch_events: AtomicU64,
    listed_objects: AtomicU64,
}

/// A guard that increments a gauge when it is created and decrements the gauge when it is dropped.
pub(crate) struct GaugeGuard(Arc<AtomicI64>);

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn gauge(count: &Arc<AtomicI64>) -> GaugeGuard {
    count.fetch_add(1, Ordering::Relaxed);
    GaugeGuard(count.clone())
}

impl Metrics {
    pub fn connection(&self) -> GaugeGuard {
        gauge(&self.connections)
    }

    pub fn watcher(&self) -> GaugeGuard {
        gauge(&self.watchers)
    }

    pub fn count_watch_events(&self, count: usize) {
        self.watch_events.fetch_add(count as u64, Ordering::Relaxed);
    }

    pub fn count_listed_objects(&self, count: usize) {
        self.listed_objects
            .fetch_add(count as u64, Ordering::Relaxed);
    }

    pub fn record(&self, verb: &'static str, resource: &str, code: u16, elapsed: Duration) {
        let Ok(mut rows) = self.rows.lock() else {
            return;
        };
        let full = rows.requests.len() >= MAX_SERIES;
        let key = (verb, resource.to_owned(), code);
        match rows.requests.get_mut(&key) {
            Some(count) => *count += 1,
            None if full => {
                *rows
                    .requests
                    .entry((verb, "other".to_owned(), code))
                    .or_default() += 1
            }
            None => {
                rows.requests.insert(key, 1);
            }
        }
        rows.latency.entry(verb).or_default().add(elapsed);
    }

    pub fn record_webhook(&self, name: &str, succeeded: bool, elapsed: Duration) {
        let Ok(mut rows) = self.rows.lock() else {
            return;
        };
        let key = (name.to_owned(), succeeded);
        if rows.webhooks.len() < MAX_SERIES || rows.webhooks.contains_key(&key) {
            rows.webhooks.entry(key).or_default().add(elapsed);
        }
    }

    pub fn render(&self, replica: &Replica) -> String {
        let mut out = String::new();
        self.write(&mut Encoder::new(&mut out), replica);
        out
    }

    fn write(&self, encoder: &mut Encoder<'_>, replica: &Replica) {
        let status = replica.status();
        replica::write(encoder, replica, &status);
        if let Some(write_extra) = self.extra.get() {
            write_extra(encoder);
        }
        for (name, help, kind, value) in [
            (
                "trireme_watch_evaluated_events_total",
                "Events that watches have tested against their selectors.",
                MetricType::Counter,
                self.watch_events.load(Ordering::Relaxed),
            ),
            (
                "trireme_list_evaluated_objects_total",
                "Objects that lists have tested against their selectors.",
                MetricType::Counter,
                self.listed_objects.load(Ordering::Relaxed),
            ),
            (
                "trireme_raft_term",
                "Current Raft term of this server.",
                MetricType::Gauge,
                status.term,
            ),
            (
                "trireme_raft_applied_index",
                "Index of the last Raft log entry applied on this server.",
                MetricType::Counter,
                status.applied_index,
            ),
            (
                "trireme_raft_last_log_index",
                "Index of the last Raft log entry stored on this server.",
                MetricType::Counter,
                status.last_log_index,
            ),
            (
                "trireme_store_revision",
                "Latest store revision applied on this server.",
                MetricType::Counter,
                status.revision,
            ),
            (
                "trireme_store_compacted_revision",
                "Oldest store revision that can still be read.",
                MetricType::Counter,
                replica.compacted(),
            ),
            (
                "trireme_raft_is_leader",
                "1 if this server is the Raft leader, otherwise 0.",
                MetricType::Gauge,
                u64::from(status.leader == Some(status.id)),
            ),
            (
                "trireme_raft_has_leader",
                "1 if this server knows a Raft leader, otherwise 0.",
                MetricType::Gauge,
                u64::from(status.leader.is_some()),
            ),
            (
                "trireme_raft_voters",
                "Number of voting Raft members.",
                MetricType::Gauge,
                status.voters.len() as u64,
            ),
            (
                "trireme_disk_full",
                "1 while writes are rejected because disk space is low, otherwise 0.",
                MetricType::Gauge,
                u64::from(status.disk_full),
            ),
        ] {
            encoder
                .family(name, kind, help)
                .sample(&Labels::new(), value);
        }
        for (name, help, value) in [
            (
                "trireme_api_connections",
                "Number of open client connections.",
                &self.connections,
            ),
            (
                "apiserver_longrunning_requests",
                "Number of open watches.",
                &self.watchers,
            ),
        ] {
            let value = value.load(Ordering::Relaxed);
            encoder
                .family(name, MetricType::Gauge, help)
                .sample(&Labels::new(), value);
        }
        let Ok(rows) = self.rows.lock() else {
            return;
        };
        let mut family = encoder.family(
            "apiserver_request_total",
            MetricType::Counter,
            "Number of completed API requests.",
        );
        for ((verb, resource, code), count) in &rows.requests {
            let labels = Labels::new()
                .with("verb", verb)
                .with("resource", resource)
                .with("code", &code.to_string());
            family.sample(&labels, count);
        }
        let mut family = encoder.family(
            "apiserver_request_duration_seconds",
            MetricType::Histogram,
            "Time until the response headers are sent.",
        );
        for (verb, histogram) in &rows.latency {
            histogram.write(&mut family, &Labels::new().with("verb", verb));
        }
        let mut family = encoder.family(
            "apiserver_admission_webhook_admission_duration_seconds",
            MetricType::Histogram,
            "Duration of admission webhook calls, including those that failed or timed out.",
        );
        for ((webhook, succeeded), histogram) in &rows.webhooks {
            let labels = Labels::new()
                .with("name", webhook)
                .with("answered", &succeeded.to_string());
            histogram.write(&mut family, &labels);
        }
    }
}
