//! Parses Envoy's `ext_authz` filters. Also parses the settings that identify an external gRPC or HTTP service for a
//! filter to call.

use std::time::Duration;

use ::http::HeaderName;
use trireme_proxy_core::config::{
    Authorizer, BodyBuffering, ExternalService, HttpAuthorizer, StringMatcher,
};
use trireme_proxy_core::format::Format;

use super::error::{ErrorContext, ParseResult, each, invalid_field, reason, reject_any_set};
use super::matcher;
use super::value::{duration, header_name, status, text};
use crate::pb::envoy::config::core::v3 as core;
use crate::pb::envoy::extensions::filters::http::ext_authz::v3 as proto;
use crate::pb::envoy::extensions::filters::network::ext_authz::v3 as network;
use crate::pb::envoy::r#type::matcher::v3::ListStringMatcher;
use crate::pb::google::protobuf as google;

/// Envoy's default `ext_authz` timeout.
const DEFAULT_TIMEOUT: Duration = Duration::from_millis(200);
const STATUS_ON_ERROR: u16 = 403;
/// The timeout for a call to an external service whose configured timeout is zero. In Envoy, zero means no timeout.
/// This proxy instead uses Istio's default timeout for `ext_authz` providers.
const ZERO_TIMEOUT_FALLBACK: Duration = Duration::from_secs(600);

fn timeout(configured: Option<&google::Duration>, default: Duration) -> ParseResult<Duration> {
    Ok(match duration("timeout", configured)? {
        Some(Duration::ZERO) => ZERO_TIMEOUT_FALLBACK,
        other => other.unwrap_or(default),
    })
}

pub(super) fn header(message: &core::HeaderValue) -> ParseResult<(HeaderName, Format)> {
    let value =
        Format::parse(&message.value).map_err(|error| invalid_field("value", error.to_string()))?;
    Ok((header_name(&message.key).at("key")?, value))
}

pub(super) fn grpc_service_config(
    message: &core::GrpcService,
    default_timeout: Duration,
) -> ParseResult<ExternalService> {
    let Some(core::grpc_service::TargetSpecifier::EnvoyGrpc(target)) = &message.target_specifier
    else {
        return Err(reason("must be envoy_grpc with a cluster_name"));
    };
    reject_any_set(&[(message.retry_policy.is_some(), "retry_policy")])?;
    Ok(ExternalService {
        cluster: target.cluster_name.as_str().into(),
        authority: text(&target.authority),
        timeout: timeout(message.timeout.as_ref(), default_timeout)?,
        headers: each("initial_metadata", &message.initial_metadata, header)?,
    })
}

/// Parses an `HttpUri` into the service to call and the path of the URI.
pub(super) fn http_service_config(
    message: Option<&core::HttpUri>,
    default_timeout: Duration,
) -> ParseResult<(ExternalService, &str)> {
    let message = message.ok_or_else(|| reason("is required"))?;
    let Some(core::http_uri::HttpUpstreamType::Cluster(cluster)) = &message.http_upstream_type
    else {
        return Err(invalid_field("cluster", "is required"));
    };
    let rest = message
        .uri
        .split_once("://")
        .map_or(&*message.uri, |(_, rest)| rest);
    let (authority, path) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
    let callee = ExternalService {
        cluster: cluster.as_str().into(),
        authority: text(authority),
        timeout: timeout(message.timeout.as_ref(), default_timeout)?,
        headers: Vec::new(),
    };
    Ok((callee, path))
}

fn names(field: &str, list: Option<&ListStringMatcher>) -> ParseResult<Option<Vec<StringMatcher>>> {
    list.map(|list| each("patterns", &list.patterns, matcher::string))
        .transpose()
        .at(field)
}

pub(super) fn http_filter(message: &proto::ExtAuthz) -> ParseResult<Authorizer> {
    use proto::ext_authz::Services;
    reject_any_set(&[
        (
            message.failure_mode_allow_header_add,
            "failure_mode_allow_header_add",
        ),
        (
            !message.clear_route_cache_headers.is_empty(),
            "clear_route_cache_headers",
        ),
        (
            !message.metadata_context_namespaces.is_empty(),
            "metadata_context_namespaces",
        ),
        (
            !message.typed_metadata_context_namespaces.is_empty(),
            "typed_metadata_context_namespaces",
        ),
        (
            !message.route_metadata_context_namespaces.is_empty(),
            "route_metadata_context_namespaces",
        ),
        (
            !message.route_typed_metadata_context_namespaces.is_empty(),
            "route_typed_metadata_context_namespaces",
        ),
        (message.filter_enabled.is_some(), "filter_enabled"),
        (message.deny_at_disable.is_some(), "deny_at_disable"),
        (message.include_peer_certificate, "include_peer_certificate"),
        (
            !message.bootstrap_metadata_labels_key.is_empty(),
            "bootstrap_metadata_labels_key",
        ),
        (message.disallowed_headers.is_some(), "disallowed_headers"),
        (message.include_tls_session, "include_tls_session"),
        (message.encode_raw_headers, "encode_raw_headers"),
        (
            message.decoder_header_mutation_rules.is_some(),
            "decoder_header_mutation_rules",
        ),
        (
            message.max_denied_response_body_bytes != 0,
            "max_denied_response_body_bytes",
        ),
        (
            message.enforce_response_header_limits,
            "enforce_response_header_limits",
        ),
        (message.shadow_mode, "shadow_mode"),
    ])?;

    let service = match &message.services {
        Some(Services::GrpcService(service)) => Authorizer {
            service: grpc_service_config(service, DEFAULT_TIMEOUT).at("grpc_service")?,
            ..Authorizer::default()
        },
        Some(Services::HttpService(service)) => http_service(service).at("http_service")?,
        None => {
            return Err(invalid_field(
                "grpc_service",
                "is required unless http_service is set",
            ));
        }
    };

    let only_if = message
        .filter_enabled_metadata
        .as_ref()
        .map(matcher::metadata);
    Ok(Authorizer {
        service: service.service,
        http: service.http,
        only_if: only_if.transpose().at("filter_enabled_metadata")?,
        allowed_headers: names("allowed_headers", message.allowed_headers.as_ref())?
            .or(service.allowed_headers),
        body: message
            .with_request_body
            .as_ref()
            .map(|body| BodyBuffering {
                max_bytes: body.max_request_bytes as usize,
                partial: body.allow_partial_message,
                as_bytes: body.pack_as_bytes,
            }),
        fails_open: message.failure_mode_allow,
        status_on_error: match &message.status_on_error {
            Some(configured) => status(configured.code.unsigned_abs())
                .at("status_on_error")?
                .as_u16(),
            None => STATUS_ON_ERROR,
        },
        clear_route_cache: message.clear_route_cache,
    })
}

fn http_service(message: &proto::HttpService) -> ParseResult<Authorizer> {
    let request = message.authorization_request.clone().unwrap_or_default();
    let response = message.authorization_response.clone().unwrap_or_default();
    reject_any_set(&[
        (!message.path_override.is_empty(), "path_override"),
        (message.retry_policy.is_some(), "retry_policy"),
    ])?;
    reject_any_set(&[
        (
            response.allowed_upstream_headers_to_append.is_some(),
            "allowed_upstream_headers_to_append",
        ),
        (
            response.dynamic_metadata_from_headers.is_some(),
            "dynamic_metadata_from_headers",
        ),
    ])?;

    let (mut callee, _) =
        http_service_config(message.server_uri.as_ref(), DEFAULT_TIMEOUT).at("server_uri")?;
    callee.headers = each("headers_to_add", &request.headers_to_add, header)?;
    let header_matchers = |field: &str, list: Option<ListStringMatcher>| {
        names(field, list.as_ref()).map(Option::unwrap_or_default)
    };
    #[allow(deprecated)]
    let allowed_headers = names("allowed_headers", request.allowed_headers.as_ref())?;
    Ok(Authorizer {
        service: callee,
        allowed_headers,
        http: Some(HttpAuthorizer {
            path_prefix: message.path_prefix.as_str().into(),
            to_upstream: header_matchers(
                "allowed_upstream_headers",
                response.allowed_upstream_headers,
            )?,
            to_client: header_matchers(
                "allowed_client_headers_on_success",
                response.allowed_client_headers_on_success,
            )?,
            to_denied_client: header_matchers(
                "allowed_client_headers",
                response.allowed_client_headers,
            )?,
        }),
        ..Authorizer::default()
    })
}

pub(super) fn network_filter(message: &network::ExtAuthz) -> ParseResult<Authorizer> {
    reject_any_set(&[
        (message.include_peer_certificate, "include_peer_certificate"),
        (
            !message.bootstrap_metadata_labels_key.is_empty(),
            "bootstrap_metadata_labels_key",
        ),
        (message.include_tls_session, "include_tls_session"),
        (message.send_tls_alert_on_denial, "send_tls_alert_on_denial"),
        (
            !message.metadata_context_namespaces.is_empty(),
            "metadata_context_namespaces",
        ),
        (
            !message.typed_metadata_context_namespaces.is_empty(),
            "typed_metadata_context_namespaces",
        ),
        (message.shadow_mode, "shadow_mode"),
    ])?;

    let service = message
        .grpc_service
        .as_ref()
        .ok_or_else(|| invalid_field("grpc_service", "is required"))?;
    let only_if = message
        .filter_enabled_metadata
        .as_ref()
        .map(matcher::metadata);
    Ok(Authorizer {
        service: grpc_service_config(service, DEFAULT_TIMEOUT).at("grpc_service")?,
        only_if: only_if.transpose().at("filter_enabled_metadata")?,
        fails_open: message.failure_mode_allow,
        ..Authorizer::default()
    })
}
