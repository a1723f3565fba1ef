//! Parses tracing configuration and overrides of Istio's standard metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use trireme_proxy_core::config::{
    Collector, Fraction, MetricChange, MetricOverride, SpanTag, TagSource, Tracing,
};
use trireme_proxy_core::format::Format;

use super::error::{
    ErrorContext, ParseResult, each, invalid_field, reason, reject_any_set, unsupported,
};
use super::ext_authz::{grpc_service_config, header, http_service_config};
use super::value::{flag, number, percent, text, texts};
use crate::pb::envoy::config::core::v3::Metadata;
use crate::pb::envoy::config::trace::v3 as trace;
use crate::pb::envoy::extensions::filters::network::http_connection_manager::v3::http_connection_manager as manager;
use crate::pb::envoy::r#type::tracing::v3::{CustomTag, custom_tag};
use crate::pb::envoy::r#type::v3::Percent;
use crate::pb::stats::PluginConfig;
use crate::unpack;

/// Default timeout of OpenTelemetry exporters.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Envoy's default for `max_path_tag_length`.
const MAX_PATH_BYTES: u32 = 256;
/// The key in a filter chain's metadata that holds the metric overrides for Istio's stats filter. The control plane
/// sends these settings as metadata instead of configuring the filter, because unmodified Envoy does not include that
/// filter.
const STATS: &str = "istio.stats";

/// Envoy attributes that can be used as metric label values, with their equivalent format operators.
const ATTRIBUTES: &[(&str, &str)] = &[
    ("request.host", "%REQ(:authority)%"),
    ("request.method", "%REQ(:method)%"),
    ("request.path", "%REQ(:path)%"),
    ("request.url_path", "%REQ_WITHOUT_QUERY(:path)%"),
    ("request.scheme", "%REQ(:scheme)%"),
    ("request.protocol", "%PROTOCOL%"),
    ("request.useragent", "%REQ(user-agent)%"),
    ("request.referer", "%REQ(referer)%"),
    ("response.code", "%RESPONSE_CODE%"),
    ("source.address", "%DOWNSTREAM_REMOTE_ADDRESS%"),
    ("destination.address", "%DOWNSTREAM_LOCAL_ADDRESS%"),
    ("destination.port", "%DOWNSTREAM_LOCAL_PORT%"),
    (
        "connection.requested_server_name",
        "%REQUESTED_SERVER_NAME%",
    ),
    ("xds.cluster_name", "%UPSTREAM_CLUSTER%"),
    ("xds.route_name", "%ROUTE_NAME%"),
];

fn share(field: &str, configured: Option<&Percent>) -> ParseResult<Fraction> {
    let percent = percent(field, configured)?.unwrap_or(100.0);
    Ok(Fraction {
        numerator: (percent * 10_000.0).round() as u32,
        denominator: 1_000_000,
    })
}

pub(super) fn tracing(message: &manager::Tracing) -> ParseResult<Tracing> {
    reject_any_set(&[
        (message.verbose, "verbose"),
        (!message.operation.is_empty(), "operation"),
        (message.no_context_propagation, "no_context_propagation"),
    ])?;
    unsupported(
        flag(message.spawn_upstream_span.as_ref(), false),
        "spawn_upstream_span",
    )?;
    Ok(Tracing {
        sampling: share("random_sampling", message.random_sampling.as_ref())?,
        client_sampling: share("client_sampling", message.client_sampling.as_ref())?,
        overall_sampling: share("overall_sampling", message.overall_sampling.as_ref())?,
        max_path_bytes: number(message.max_path_tag_length.as_ref()).unwrap_or(MAX_PATH_BYTES)
            as usize,
        tags: each("custom_tags", &message.custom_tags, tag)?,
        collector: message
            .provider
            .as_ref()
            .map(collector)
            .transpose()
            .at("provider.typed_config")?
            .map(Arc::new),
    })
}

fn collector(provider: &trace::tracing::Http) -> ParseResult<Collector> {
    let Some(trace::tracing::http::ConfigType::TypedConfig(any)) = &provider.config_type else {
        return Err(reason("is required"));
    };
    let message: trace::OpenTelemetryConfig = unpack(any)?;
    reject_any_set(&[
        (message.exporter.is_some(), "exporter"),
        (!message.resource_detectors.is_empty(), "resource_detectors"),
        (message.sampler.is_some(), "sampler"),
    ])?;

    let (external_service, http_path) = match (&message.grpc_service, &message.http_service) {
        (Some(service), None) => (
            grpc_service_config(service, EXPORT_TIMEOUT).at("grpc_service")?,
            None,
        ),
        (None, Some(service)) => {
            let (mut external_service, path) =
                http_service_config(service.http_uri.as_ref(), EXPORT_TIMEOUT)
                    .at("http_service.http_uri")?;
            let headers = service
                .request_headers_to_add
                .iter()
                .filter_map(|option| option.header.as_ref());
            external_service.headers = headers
                .map(header)
                .collect::<ParseResult<Vec<_>>>()
                .at("http_service.request_headers_to_add")?;
            (external_service, text(path))
        }
        _ => return Err(reason("must have either grpc_service or http_service")),
    };
    Ok(Collector {
        service: external_service,
        http_path,
        service_name: text(&message.service_name),
    })
}

fn tag(message: &CustomTag) -> ParseResult<SpanTag> {
    use custom_tag::Type;
    let formatted = |format: &str| {
        Format::parse(format)
            .map(TagSource::Format)
            .map_err(|error| reason(error.to_string()))
    };
    let (source, default) = match &message.r#type {
        Some(Type::Literal(it)) => (TagSource::Format(Format::text(&it.value)), ""),
        Some(Type::Value(format)) => (formatted(format)?, ""),
        Some(Type::RequestHeader(it)) => (
            formatted(&format!("%REQ({})%", it.name))?,
            &*it.default_value,
        ),
        Some(Type::Environment(it)) => (
            TagSource::Environment(it.name.as_str().into()),
            &*it.default_value,
        ),
        Some(Type::Metadata(_)) | None => {
            return Err(reason(
                "must have a literal, value, request_header or environment",
            ));
        }
    };
    Ok(SpanTag {
        name: message.tag.as_str().into(),
        source,
        default: default.into(),
    })
}

pub(super) fn metrics(metadata: Option<&Metadata>) -> ParseResult<Arc<[MetricOverride]>> {
    let Some(any) = metadata.and_then(|metadata| metadata.typed_filter_metadata.get(STATS)) else {
        return Ok(Arc::default());
    };
    let message: PluginConfig = unpack(any).at(STATS)?;
    unsupported(!message.definitions.is_empty(), "definitions").at(STATS)?;
    let all = each("metrics", &message.metrics, |metric| {
        unsupported(!metric.r#match.is_empty(), "match")?;
        let mut changes: Vec<_> = texts(&metric.tags_to_remove)
            .into_iter()
            .map(MetricChange::Remove)
            .collect();
        for (name, value) in metric.dimensions.iter().collect::<BTreeMap<_, _>>() {
            changes.push(MetricChange::Set(
                label(name),
                expression(value).at_element("dimensions", 0, name)?,
            ));
        }
        changes.extend(metric.drop.then_some(MetricChange::Drop));
        let overrides = changes.into_iter().map(|change| MetricOverride {
            metric: text(&metric.name),
            change,
        });
        Ok(overrides.collect::<Vec<_>>())
    });
    Ok(all.at(STATS)?.concat().into())
}

/// Converts a name to a valid Prometheus label name.
fn label(name: &str) -> Arc<str> {
    let mut label = name.replace(|character: char| !character.is_ascii_alphanumeric(), "_");
    if label
        .chars()
        .next()
        .is_none_or(|first| first.is_ascii_digit())
    {
        label.insert(0, '_');
    }
    label.into()
}

fn between<'a>(text: &'a str, before: &str, after: &str) -> Option<&'a str> {
    text.trim().strip_prefix(before)?.strip_suffix(after)
}

fn quoted(text: &str) -> Option<&str> {
    ["'", "\""]
        .into_iter()
        .find_map(|quote| between(text, quote, quote).filter(|inner| !inner.contains(quote)))
}

/// Converts the CEL expression for a custom metric label into a format string. Only three forms are supported: a string
/// literal, an Envoy attribute such as `request.method`, and a header lookup.
fn expression(source: &str) -> ParseResult<Format> {
    let source = between(source, "string(", ")").unwrap_or(source).trim();
    if let Some(literal) = quoted(source) {
        return Ok(Format::text(literal));
    }
    let header = |map: &str, operator: &str| {
        Some(format!(
            "%{operator}({})%",
            quoted(between(source, map, "]")?)?
        ))
    };
    let attribute = ATTRIBUTES.iter().find(|(name, _)| *name == source);
    let format = attribute
        .map(|(_, format)| (*format).to_owned())
        .or_else(|| header("request.headers[", "REQ"))
        .or_else(|| header("response.headers[", "RESP"))
        .ok_or_else(|| {
            reason(format!(
                "{source:?} is not a string literal, header or attribute that this proxy supports"
            ))
        })?;
    Format::parse(&format).map_err(|error| invalid_field("header", error.to_string()))
}
