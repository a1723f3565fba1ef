//! Tracing configuration: sampling, custom tags and the span exporter.

use std::collections::BTreeMap;

use trireme_model::istio::{CustomTag, Duration, TelemetrySpec};
use trireme_proxy_xds::pb::envoy::config::trace::v3 as trace;
use trireme_proxy_xds::pb::envoy::r#type::tracing::v3 as tags;

use super::mode_applies;
use crate::listener_class::ListenerClass;
use crate::mesh_config::{BUILT_IN_TRACING, Collector};
use crate::proto::{core, hcm, kind, uint};
use crate::provider::{ProviderService, header};
use crate::view::{View, canonical};
use crate::workload::Workload;

use hcm::http_connection_manager::Tracing;

/// Istio's default sampling percentage.
const DEFAULT_SAMPLING_PERCENT: f64 = 1.0;
/// OpenTelemetry's default export timeout.
const EXPORT_TIMEOUT_SECONDS: u64 = 10;

/// Computes the Envoy tracing configuration from the Telemetry resources in `levels`, which are ordered mesh,
/// namespace, workload. Each field comes from the most specific Telemetry that sets it. If no tracing provider is
/// configured, spans are sent to the Trireme servers.
pub fn of(
    view: &View,
    workload: &Workload,
    levels: &[&TelemetrySpec],
    class: ListenerClass,
) -> Option<Tracing> {
    let mut name = view
        .mesh
        .default_providers
        .tracing
        .first()
        .map(String::as_str);
    let mut percent = view
        .overrides(workload)
        .sampling
        .map(|sampling| f64::from(sampling.min(1_000_000)) / 10_000.0)
        .or(view.mesh.default_config.tracing.sampling);
    let mut is_off = false;
    let mut tags = &BTreeMap::<String, CustomTag>::new();
    for one in levels
        .iter()
        .flat_map(|level| &level.tracing)
        .filter(|tracing| mode_applies(tracing.r#match.mode, class))
    {
        name = one
            .providers
            .first()
            .map(|provider| provider.name.as_str())
            .or(name)
            .or(Some(BUILT_IN_TRACING));
        percent = one.random_sampling_percentage.or(percent);
        is_off = one.disable_span_reporting.unwrap_or(is_off);
        if !one.custom_tags.is_empty() {
            tags = &one.custom_tags;
        }
    }

    let name = name.filter(|_| !is_off)?;
    let mut tracing = Tracing {
        random_sampling: Some(kind::Percent {
            value: percent
                .unwrap_or(DEFAULT_SAMPLING_PERCENT)
                .clamp(0.0, 100.0),
        }),
        custom_tags: tags.iter().map(|(name, from)| tag(name, from)).collect(),
        ..Tracing::default()
    };
    if name != BUILT_IN_TRACING {
        let provider = view.mesh.provider(name)?;
        let collector = provider.opentelemetry.as_ref()?;
        tracing.provider = Some(exporter(
            collector,
            &ProviderService::of(view, provider)?,
            workload,
        ));
        tracing.max_path_tag_length =
            uint(collector.max_tag_length).filter(|length| length.value > 0);
    }
    Some(tracing)
}

fn exporter(
    collector: &Collector,
    service_ref: &ProviderService<'_>,
    workload: &Workload,
) -> trace::tracing::Http {
    // Derive the service name for spans only from the labels, and not from the pod, because workloads with the same
    // labels share their listeners.
    let (service, _) = canonical(&workload.labels, "istio-proxy");
    let timeout = Duration::from_secs(EXPORT_TIMEOUT_SECONDS);
    let http_service = collector.http.as_ref().map(|http| {
        let path = if http.path.is_empty() {
            "/v1/traces"
        } else {
            &http.path
        };
        let headers = http.headers.iter().map(|entry| core::HeaderValueOption {
            header: Some(header(&entry.name, &entry.value)),
            ..core::HeaderValueOption::default()
        });
        core::HttpService {
            http_uri: Some(service_ref.http(path, http.timeout.unwrap_or(timeout))),
            request_headers_to_add: headers.collect(),
            ..core::HttpService::default()
        }
    });

    let config = trace::OpenTelemetryConfig {
        service_name: format!("{service}.{}", workload.namespace),
        grpc_service: http_service.is_none().then(|| service_ref.grpc(timeout)),
        http_service,
        ..trace::OpenTelemetryConfig::default()
    };
    trace::tracing::Http {
        name: "envoy.tracers.opentelemetry".to_owned(),
        config_type: Some(trace::tracing::http::ConfigType::TypedConfig(
            trireme_proxy_xds::pack(&config),
        )),
    }
}

fn tag(name: &str, from: &CustomTag) -> tags::CustomTag {
    use tags::custom_tag::{Environment, Header, Literal, Type};
    let CustomTag {
        literal,
        environment,
        header,
    } = from.clone();
    let literal = literal.map(|literal| {
        Type::Literal(Literal {
            value: literal.value,
        })
    });
    let environment = environment.map(|variable| {
        Type::Environment(Environment {
            name: variable.name,
            default_value: variable.default_value,
        })
    });
    let header = header.map(|header| {
        Type::RequestHeader(Header {
            name: header.name,
            default_value: header.default_value,
        })
    });
    tags::CustomTag {
        tag: name.to_owned(),
        r#type: literal.or(environment).or(header),
        ..tags::CustomTag::default()
    }
}
