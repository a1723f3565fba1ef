//! Prometheus' text format (version 0.0.4).

use std::collections::BTreeMap;
use std::fmt::Write as _;

use trireme_proxy_core::config::MetricChange;

use super::istio::{BUCKETS, Histogram, Labels, Peer, Protocol, Reporter, Series};
use super::stats::ClusterStat;
use crate::shared::Shared;

/// The one label that is empty where it is not known.
const GRPC_STATUS: &str = "grpc_response_status";

fn escape(value: &str, out: &mut String) {
    for letter in value.chars() {
        match letter {
            '\\' => out.push_str("\\\\"),
            '"' => out.push_str("\\\""),
            '\n' => out.push_str("\\n"),
            other => out.push(other),
        }
    }
}

fn put(name: &str, value: &str, out: &mut String) {
    let unknown = value.is_empty() && name != GRPC_STATUS;
    let value = if unknown { "unknown" } else { value };
    if !out.is_empty() {
        out.push(',');
    }
    let _ = write!(out, "{name}=\"");
    escape(value, out);
    out.push('"');
}

/// Names and values, in Istio's order.
type Pairs = Vec<(String, String)>;

fn peer(side: &str, peer: Option<&Peer>, principal: Option<&str>, pairs: &mut Pairs) {
    let principal = principal.unwrap_or_default();
    // Of the client of a plain connection, only its certificate tells.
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

fn pairs(labels: &Labels, own: Option<&str>) -> Pairs {
    let other = labels.principal.as_deref();
    // The client's proxy does not know what the server's will see (Istio says unknown, too).
    let (reporter, source, destination, policy) = match labels.reporter {
        Reporter::Source => ("source", other.and(own), other, "unknown"),
        Reporter::Destination if labels.mutual => ("destination", other, own, "mutual_tls"),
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

/// The labels that a series has in one metric; none where that is dropped.
fn written(metric: &str, labels: &Labels, own: Option<&str>) -> Option<String> {
    let mut pairs = pairs(labels, own);
    for one in labels
        .overrides
        .iter()
        .filter(|it| it.metric.as_deref().is_none_or(|name| name == metric))
    {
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
    let mut text = String::new();
    for (name, value) in &pairs {
        put(name, value, &mut text);
    }
    Some(text)
}

fn histogram(name: &str, labels: &str, histogram: &Histogram, out: &mut String) {
    let mut seen = 0;
    let comma = if labels.is_empty() { "" } else { "," };
    for (bound, count) in BUCKETS.iter().zip(histogram.buckets) {
        seen += count;
        let _ = writeln!(out, "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {seen}");
    }
    let count = histogram.count();
    let _ = writeln!(out, "{name}_bucket{{{labels}{comma}le=\"+Inf\"}} {count}");
    let _ = writeln!(out, "{name}_sum{{{labels}}} {}", histogram.sum);
    let _ = writeln!(out, "{name}_count{{{labels}}} {count}");
}

/// Istio's metrics. `own` is this proxy's identity.
pub fn istio(all: &BTreeMap<Labels, Series>, own: Option<&str>, out: &mut String) {
    // Series that differed in a label that is removed are one.
    let series = |metric: &str| {
        let mut merged = BTreeMap::<String, Series>::new();
        for (labels, series) in all {
            if (labels.protocol == Protocol::Tcp) == metric.starts_with("tcp_")
                && let Some(text) = written(metric, labels, own)
            {
                merged.entry(text).or_default().merge(series);
            }
        }
        merged
    };
    let mut counter = |name: &str, value: fn(&Series) -> u64| {
        let _ = writeln!(out, "# TYPE istio_{name} counter");
        for (text, series) in series(name) {
            let _ = writeln!(out, "istio_{name}{{{text}}} {}", value(&series));
        }
    };
    counter("requests_total", |it| it.requests);
    counter("tcp_connections_opened_total", |it| it.opened);
    counter("tcp_connections_closed_total", |it| it.closed);
    counter("tcp_sent_bytes_total", |it| it.sent_bytes);
    counter("tcp_received_bytes_total", |it| it.received_bytes);
    let mut histograms = |name: &str, value: fn(&Series) -> &Histogram| {
        let _ = writeln!(out, "# TYPE istio_{name} histogram");
        for (text, series) in series(name) {
            histogram(&format!("istio_{name}"), &text, value(&series), out);
        }
    };
    histograms("request_duration_milliseconds", |it| &it.duration_ms);
    histograms("request_bytes", |it| &it.request_bytes);
    histograms("response_bytes", |it| &it.response_bytes);
}

/// What dry runs have counted, by Istio's names.
pub fn trials(shared: &Shared, out: &mut String) {
    let mut last = String::new();
    for (stat, count) in shared.registry.trials() {
        let place = stat
            .place
            .replace(|it: char| !it.is_ascii_alphanumeric(), "_");
        let name = format!("envoy_{}_{}_rbac", stat.kind, place.trim_end_matches('_'));
        if name != last {
            let _ = writeln!(out, "# TYPE {name} counter");
        }
        let mut labels = String::new();
        let action = stat
            .prefix
            .trim_start_matches("istio_dry_run_")
            .trim_end_matches('_');
        put("authz_dry_run_action", action, &mut labels);
        put("authz_dry_run_result", stat.result, &mut labels);
        let _ = writeln!(out, "{name}{{{labels}}} {count}");
        last = name;
    }
}

/// Envoy's statistics of clusters, by Envoy's names for Prometheus.
pub fn envoy(shared: &Shared, out: &mut String) {
    let live = shared.live();
    let mut by_name: BTreeMap<String, String> = BTreeMap::new();
    for cluster in live.in_use() {
        let mut label = String::new();
        put("cluster_name", &cluster.config.name, &mut label);
        let own = shared.registry.cluster(&cluster.config.name);
        let own = ClusterStat::ALL
            .iter()
            .map(|(which, name)| (*name, own.get(*which)));
        let ejected = cluster.detector().map(|it| {
            (
                "outlier_detection.ejections_active",
                u64::from(it.ejected()),
            )
        });
        for (name, value) in cluster.stats.iter().chain(own).chain(ejected) {
            // Prometheus' names have no dots.
            let name = name.replace('.', "_");
            let line = format!("envoy_cluster_{name}{{{label}}} {value}\n");
            by_name.entry(name).or_default().push_str(&line);
        }
    }
    for (name, lines) in by_name {
        let kind = if name.ends_with("_active") {
            "gauge"
        } else {
            "counter"
        };
        let _ = writeln!(out, "# TYPE envoy_cluster_{name} {kind}");
        out.push_str(&lines);
    }
}
