//! Encoder for the Prometheus text exposition format (version 0.0.4).

use std::collections::BTreeMap;

use trireme_metrics::{Encoder, Labels as EncodedLabels, MetricType};
use trireme_proxy_core::config::MetricChange;

use super::istio::{BUCKETS, Histogram, Labels, Peer, Protocol, Reporter, Series};
use super::stats::ClusterStat;
use crate::shared::Shared;

/// The only label that is left empty, rather than set to `unknown`, when it has no value.
const GRPC_STATUS: &str = "grpc_response_status";

fn put(name: &str, value: &str, out: &mut EncodedLabels) {
    let unknown = value.is_empty() && name != GRPC_STATUS;
    let value = if unknown { "unknown" } else { value };
    out.push(name, value);
}

/// Label names and values, in Istio's order.
type Pairs = Vec<(String, String)>;

fn peer(side: &str, peer: Option<&Peer>, principal: Option<&str>, pairs: &mut Pairs) {
    let principal = principal.unwrap_or_default();
    // On a TCP connection, the client's namespace can only be learned from the client's certificate.
    let namespace = principal
        .split_once("/ns/")
        .and_then(|(_, rest)| rest.split('/').next());
    let unknown = Peer {
        namespace: namespace.unwrap_or_default().to_owned(),
        ..Peer::default()
    };
    let peer = peer.unwrap_or(&unknown);
    let all: [(&str, &str); 8] = [
        ("workload", &peer.workload),
        ("canonical_service", &peer.canonical_service),
        ("canonical_revision", &peer.canonical_revision),
        ("workload_namespace", &peer.namespace),
        ("principal", principal),
        ("app", &peer.app),
        ("version", &peer.version),
        ("cluster", &peer.cluster),
    ];
    pairs.extend(all.map(|(name, value)| (format!("{side}_{name}"), value.to_owned())));
}

fn pairs(labels: &Labels, local: Option<&str>) -> Pairs {
    let remote = labels.principal.as_deref();
    // The client's proxy cannot know which security policy the server's proxy applies, so it reports `unknown`, as
    // Istio does.
    let (reporter, source, destination, policy) = match labels.reporter {
        Reporter::Source => ("source", remote.and(local), remote, "unknown"),
        Reporter::Destination if labels.mtls => ("destination", remote, local, "mutual_tls"),
        Reporter::Destination => ("destination", None, None, "none"),
    };
    let mut pairs = vec![("reporter".to_owned(), reporter.to_owned())];
    peer("source", labels.source.as_deref(), source, &mut pairs);
    peer(
        "destination",
        labels.destination.as_deref(),
        destination,
        &mut pairs,
    );

    let mut add = |name: &str, value: &str| pairs.push((name.to_owned(), value.to_owned()));
    let service = labels.service.clone().unwrap_or_default();
    add("destination_service", &service.host);
    add("destination_service_name", &service.name);
    add("destination_service_namespace", &service.namespace);

    let protocol = match labels.protocol {
        Protocol::Http => "http",
        Protocol::Grpc => "grpc",
        Protocol::Tcp => "tcp",
    };
    add("request_protocol", protocol);
    if labels.protocol != Protocol::Tcp {
        add("response_code", &labels.code.to_string());
        add(
            GRPC_STATUS,
            &labels
                .grpc_status
                .map_or_else(String::new, |status| status.to_string()),
        );
    }

    add("response_flags", &labels.flags.to_string());
    add("connection_security_policy", policy);
    pairs
}

/// Formats the labels of a series for one metric. Returns `None` if an override drops the metric.
fn format_labels(metric: &str, labels: &Labels, local: Option<&str>) -> Option<EncodedLabels> {
    let mut pairs = pairs(labels, local);
    for one in labels.overrides.iter().filter(|metric_override| {
        metric_override
            .metric
            .as_deref()
            .is_none_or(|name| name == metric)
    }) {
        match &one.change {
            MetricChange::Drop => return None,
            MetricChange::Remove(label) => pairs.retain(|(name, _)| **name != **label),
            MetricChange::Set(label, value) => {
                match pairs.iter_mut().find(|(name, _)| **name == **label) {
                    Some(pair) => pair.1 = value.to_string(),
                    None => pairs.push((label.to_string(), value.to_string())),
                }
            }
        }
    }
    let mut text = EncodedLabels::new();
    for (name, value) in &pairs {
        put(name, value, &mut text);
    }
    Some(text)
}

/// Writes the Istio metrics. `local` is this proxy's SPIFFE identity.
pub fn istio(all: &BTreeMap<Labels, Series>, local: Option<&str>, out: &mut String) {
    // Merge series that become identical after overrides remove a label.
    let series = |name: &str| {
        // Metric overrides in the configuration name a metric without the `istio_` prefix, so strip the prefix before
        // matching.
        let metric = name.trim_start_matches("istio_");
        let mut merged = BTreeMap::<EncodedLabels, Series>::new();
        for (labels, series) in all {
            if (labels.protocol == Protocol::Tcp) == metric.starts_with("tcp_")
                && let Some(text) = format_labels(metric, labels, local)
            {
                merged.entry(text).or_default().merge(series);
            }
        }
        merged
    };

    let mut encoder = Encoder::new(out).with_empty_braces();
    let mut counter = |name: &str, value: fn(&Series) -> u64| {
        let mut family = encoder.family(name, MetricType::Counter, "");
        for (labels, series) in series(name) {
            family.sample(&labels, value(&series));
        }
    };
    counter("istio_requests_total", |series| series.requests);
    counter("istio_tcp_connections_opened_total", |series| series.opened);
    counter("istio_tcp_connections_closed_total", |series| series.closed);
    counter("istio_tcp_sent_bytes_total", |series| series.sent_bytes);
    counter("istio_tcp_received_bytes_total", |series| {
        series.received_bytes
    });

    let mut histograms = |name: &str, value: fn(&Series) -> &Histogram| {
        let mut family = encoder.family(name, MetricType::Histogram, "");
        for (labels, series) in series(name) {
            let histogram = value(&series);
            let buckets = histogram.by_bound(&BUCKETS);
            family.histogram(&labels, buckets, histogram.sum(), histogram.count());
        }
    };
    histograms("istio_request_duration_milliseconds", |series| {
        &series.duration_ms
    });
    histograms("istio_request_bytes", |series| &series.request_bytes);
    histograms("istio_response_bytes", |series| &series.response_bytes);
}

/// Writes the RBAC dry-run counters under Istio's names.
pub fn dry_runs(shared: &Shared, out: &mut String) {
    let mut samples = Vec::new();
    for (stat, count) in shared.registry.dry_runs() {
        let stat_prefix = stat
            .stat_prefix
            .replace(|character: char| !character.is_ascii_alphanumeric(), "_");
        let name = format!(
            "envoy_{}_{}_rbac",
            stat.kind,
            stat_prefix.trim_end_matches('_')
        );
        let mut labels = EncodedLabels::new();
        let action = stat
            .prefix
            .trim_start_matches("istio_dry_run_")
            .trim_end_matches('_');
        put("authz_dry_run_action", action, &mut labels);
        put("authz_dry_run_result", stat.result, &mut labels);
        samples.push((name, labels, count));
    }
    let mut encoder = Encoder::new(out);
    for group in samples.chunk_by(|(one, ..), (remote, ..)| one == remote) {
        let mut family = encoder.family(&group[0].0, MetricType::Counter, "");
        for (_, labels, count) in group {
            family.sample(labels, count);
        }
    }
}

/// Writes the cluster statistics under Envoy's Prometheus names.
pub fn envoy(shared: &Shared, out: &mut String) {
    let live = shared.live();
    let mut labels = Vec::new();
    // Samples grouped by metric name. Each sample holds the index of its cluster's label set in `labels`, and its
    // value.
    let mut by_name: BTreeMap<String, Vec<(usize, u64)>> = BTreeMap::new();
    for cluster in live.in_use() {
        let index = labels.len();
        let mut label = EncodedLabels::new();
        put("cluster_name", &cluster.config.name, &mut label);
        labels.push(label);
        let local = shared.registry.cluster(&cluster.config.name);
        let local = ClusterStat::ALL
            .iter()
            .map(|(which, name)| (*name, local.get(*which)));
        let ejected = cluster.detector().map(|detector| {
            (
                "outlier_detection.ejections_active",
                u64::from(detector.ejected()),
            )
        });
        for (name, value) in cluster.stats.iter().chain(local).chain(ejected) {
            // Prometheus metric names cannot contain dots.
            let name = format!("envoy_cluster_{}", name.replace('.', "_"));
            by_name.entry(name).or_default().push((index, value));
        }
    }

    let mut encoder = Encoder::new(out);
    for (name, samples) in by_name {
        let kind = if name.ends_with("_active") {
            MetricType::Gauge
        } else {
            MetricType::Counter
        };
        let mut family = encoder.family(&name, kind, "");
        for (index, value) in samples {
            family.sample(&labels[index], value);
        }
    }
}
