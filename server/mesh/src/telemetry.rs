//! Telemetry API: access logs, metrics and tracing for a workload's proxy. Workload-level settings override
//! namespace-level settings, and namespace-level settings override mesh-wide settings.

mod tracing;

use std::collections::BTreeMap;

use trireme_model::istio::{
    TagOperation, TagOverride, Targeted, Telemetry, TelemetrySpec, WorkloadMode,
};
use trireme_proxy_xds::pb::stats;

use crate::access_log;
use crate::listener_class::ListenerClass;
use crate::mesh_config::{BUILT_IN_ACCESS_LOG, BUILT_IN_METRICS, MeshConfig};
use crate::policy_target::targeting;
use crate::proto::{TcpProxy, accesslog, edit, hcm, listener as pb};
use crate::view::View;
use crate::workload::Workload;

/// Filter chain metadata key for the configuration of Istio's stats filter. It is carried as metadata because stock
/// Envoy lacks the filter.
const STATS: &str = "istio.stats";

/// Standard metric names in the Telemetry API, with the corresponding names in the proxy.
const METRICS: [(&str, &str); 8] = [
    ("REQUEST_COUNT", "requests_total"),
    ("REQUEST_DURATION", "request_duration_milliseconds"),
    ("REQUEST_SIZE", "request_bytes"),
    ("RESPONSE_SIZE", "response_bytes"),
    ("TCP_OPENED_CONNECTIONS", "tcp_connections_opened_total"),
    ("TCP_CLOSED_CONNECTIONS", "tcp_connections_closed_total"),
    ("TCP_SENT_BYTES", "tcp_sent_bytes_total"),
    ("TCP_RECEIVED_BYTES", "tcp_received_bytes_total"),
];

/// The access log, metrics and tracing settings that result from a workload's Telemetry resources, for one class of its
/// listeners: inbound, outbound or gateway.
pub struct Settings {
    logs: Vec<accesslog::AccessLog>,
    metrics: Vec<stats::MetricConfig>,
    tracing: Option<hcm::http_connection_manager::Tracing>,
}

/// Returns true if the Telemetry selects specific workloads instead of a whole namespace.
pub fn is_workload_scoped(object: &Telemetry) -> bool {
    object.spec.labels().is_some() || !object.spec.targets().is_empty()
}

/// Returns the specs of the Telemetry resources that apply to a workload, from broadest to most specific: mesh-wide,
/// namespace-wide, and workload-specific. If several exist at one level, only the oldest is used.
fn levels<'a>(view: &'a View, workload: &Workload) -> Vec<&'a TelemetrySpec> {
    let all = targeting(view, &view.telemetries, workload);
    let root = view.mesh.root_namespace.as_str();
    let namespace = workload.namespace.as_str();
    let found = [(root, false), (namespace, false), (namespace, true)]
        .into_iter()
        .filter_map(|level| {
            let candidates = all.iter().copied().filter(|telemetry| {
                (telemetry.namespace(), is_workload_scoped(telemetry)) == level
            });
            candidates.min_by_key(|&telemetry| telemetry.creation_order())
        });
    found.map(|telemetry| &telemetry.spec).collect()
}

fn mode_applies(mode: WorkloadMode, class: ListenerClass) -> bool {
    mode == WorkloadMode::ClientAndServer
        || (mode == WorkloadMode::Server) == (class == ListenerClass::Inbound)
}

impl Settings {
    /// Computes the telemetry settings for one class of a workload's listeners. Returns `None` if no Telemetry resource
    /// applies and MeshConfig has no default providers, in which case the listeners keep their defaults.
    pub fn of(view: &View, workload: &Workload, class: ListenerClass) -> Option<Settings> {
        let levels = levels(view, workload);
        let is_configured = !levels.is_empty() || view.mesh.default_providers != Default::default();
        is_configured.then(|| Settings {
            logs: logs(&view.mesh, &levels, class),
            metrics: metrics(&levels, class),
            tracing: tracing::of(view, workload, &levels, class),
        })
    }

    pub fn apply_to(&self, listener: &mut pb::Listener) {
        for chain in listener
            .filter_chains
            .iter_mut()
            .chain(&mut listener.default_filter_chain)
        {
            let Some(last) = chain.filters.last_mut() else {
                continue;
            };
            edit(last, |proxy: &mut TcpProxy| {
                proxy.access_log.clone_from(&self.logs)
            });
            edit(last, |manager: &mut hcm::HttpConnectionManager| {
                manager.access_log.clone_from(&self.logs);
                manager.tracing.clone_from(&self.tracing);
            });
            if !self.metrics.is_empty() {
                let config = stats::PluginConfig {
                    metrics: self.metrics.clone(),
                    ..stats::PluginConfig::default()
                };
                let metadata = &mut chain.metadata.get_or_insert_default().typed_filter_metadata;
                metadata.insert(STATS.to_owned(), trireme_proxy_xds::pack(&config));
            }
        }
    }
}

/// Returns the Envoy access logs that result from the Telemetry resources in `levels`, which are ordered mesh,
/// namespace, workload. A Telemetry that configures logging replaces the settings of the broader ones. If it lists no
/// providers, it inherits their providers.
fn logs(
    mesh: &MeshConfig,
    levels: &[&TelemetrySpec],
    class: ListenerClass,
) -> Vec<accesslog::AccessLog> {
    let defaults = mesh.default_providers.access_logging.iter();
    // For each provider, whether it is enabled, and its filter expression.
    let mut chosen: BTreeMap<&str, (bool, Option<&str>)> =
        defaults.map(|name| (name.as_str(), (true, None))).collect();
    if chosen.is_empty() {
        chosen.insert(
            BUILT_IN_ACCESS_LOG,
            (!mesh.access_log_file.is_empty(), None),
        );
    }

    for level in levels {
        let mut at_level = BTreeMap::new();
        for logging in level
            .access_logging
            .iter()
            .filter(|logging| mode_applies(logging.r#match.mode, class))
        {
            let mut names: Vec<&str> = logging
                .providers
                .iter()
                .map(|provider| provider.name.as_str())
                .collect();
            if names.is_empty() {
                names.extend(chosen.keys());
            }
            let filter = logging
                .filter
                .as_ref()
                .map(|filter| filter.expression.as_str());
            at_level.extend(
                names
                    .into_iter()
                    .map(|name| (name, (logging.disabled != Some(true), filter))),
            );
        }

        if !at_level.is_empty() {
            chosen = at_level;
        }
    }

    let logs = chosen.into_iter().filter_map(|(name, (is_on, filter))| {
        let log = access_log::for_provider(mesh, name).filter(|_| is_on)?;
        Some(accesslog::AccessLog {
            filter: filter.and_then(access_log::filter),
            ..log
        })
    });
    logs.collect()
}

fn metrics(levels: &[&TelemetrySpec], class: ListenerClass) -> Vec<stats::MetricConfig> {
    let all = levels.iter().flat_map(|level| &level.metrics);
    let built_in = all.filter(|metrics| {
        metrics.providers.is_empty()
            || metrics
                .providers
                .iter()
                .any(|provider| provider.name == BUILT_IN_METRICS)
    });
    let overrides: Vec<_> = built_in
        .flat_map(|metrics| &metrics.overrides)
        .filter(|entry| mode_applies(entry.r#match.mode, class))
        .collect();
    let each = METRICS.into_iter().filter_map(|(api_name, name)| {
        let mut config = stats::MetricConfig {
            name: name.to_owned(),
            ..stats::MetricConfig::default()
        };
        let mut tags: BTreeMap<String, TagOverride> = BTreeMap::new();
        for one in &overrides {
            if ["", "ALL_METRICS", api_name].contains(&one.r#match.metric.as_str()) {
                config.drop = one.disabled.unwrap_or(config.drop);
                tags.extend(one.tag_overrides.clone());
            }
        }
        let is_changed = config.drop || !tags.is_empty();
        for (label, tag) in tags {
            match tag.operation {
                TagOperation::Remove => config.tags_to_remove.push(label),
                TagOperation::Upsert => drop(config.dimensions.insert(label, tag.value)),
            }
        }
        is_changed.then_some(config)
    });
    each.collect()
}
