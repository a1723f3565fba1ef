//! Envoy's `ext_authz`, and how services are named that the proxy calls.

use std::time::Duration;

use ::http::HeaderName;
use trireme_proxy_core::config::{Authorizer, BodyShown, Callee, HttpAuthorizer, StringMatcher};
use trireme_proxy_core::format::Format;

use super::matcher;
use super::refusal::{At, Outcome, each, none_of, reason, refused};
use super::value::{duration, header_name, status, text};
use crate::pb::envoy::config::core::v3 as core;
use crate::pb::envoy::extensions::filters::http::ext_authz::v3 as proto;
use crate::pb::envoy::extensions::filters::network::ext_authz::v3 as network;
use crate::pb::envoy::r#type::matcher::v3::ListStringMatcher;
use crate::pb::google::protobuf as google;

/// Envoy's defaults.
const TIMEOUT: Duration = Duration::from_millis(200);
const STATUS_ON_ERROR: u16 = 403;
/// Stands for a timeout of zero, which is none in Envoy: Istio's default for authorizers.
const UNLIMITED: Duration = Duration::from_secs(600);

fn timeout(given: Option<&google::Duration>, default: Duration) -> Outcome<Duration> {
    Ok(match duration("timeout", given)? {
        Some(Duration::ZERO) => UNLIMITED,
        other => other.unwrap_or(default),
    })
}

pub(super) fn header(message: &core::HeaderValue) -> Outcome<(HeaderName, Format)> {
    let value =
        Format::parse(&message.value).map_err(|error| refused("value", error.to_string()))?;
    Ok((header_name(&message.key).at("key")?, value))
}

pub(super) fn grpc_callee(
    message: &core::GrpcService,
    default_timeout: Duration,
) -> Outcome<Callee> {
    let Some(core::grpc_service::TargetSpecifier::EnvoyGrpc(target)) = &message.target_specifier
    else {
        return Err(reason("must be envoy_grpc with a cluster_name"));
    };
    none_of(&[(message.retry_policy.is_some(), "retry_policy")])?;
    Ok(Callee {
        cluster: target.cluster_name.as_str().into(),
        authority: text(&target.authority),
        timeout: timeout(message.timeout.as_ref(), default_timeout)?,
        headers: each("initial_metadata", &message.initial_metadata, header)?,
    })
}

/// With the path in its address.
pub(super) fn http_callee(
    message: Option<&core::HttpUri>,
    default_timeout: Duration,
) -> Outcome<(Callee, &str)> {
    let message = message.ok_or_else(|| reason("must be given"))?;
    let Some(core::http_uri::HttpUpstreamType::Cluster(cluster)) = &message.http_upstream_type
    else {
        return Err(refused("cluster", "must be given"));
    };
    let rest = message
        .uri
        .split_once("://")
        .map_or(&*message.uri, |(_, rest)| rest);
    let (authority, path) = rest.find('/').map_or((rest, "/"), |at| rest.split_at(at));
    let callee = Callee {
        cluster: cluster.as_str().into(),
        authority: text(authority),
        timeout: timeout(message.timeout.as_ref(), default_timeout)?,
        headers: Vec::new(),
    };
    Ok((callee, path))
}

fn names(field: &str, list: Option<&ListStringMatcher>) -> Outcome<Option<Vec<StringMatcher>>> {
    list.map(|it| each("patterns", &it.patterns, matcher::string))
        .transpose()
        .at(field)
}

pub(super) fn of_requests(message: &proto::ExtAuthz) -> Outcome<Authorizer> {
    use proto::ext_authz::Services;
    none_of(&[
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
            callee: grpc_callee(service, TIMEOUT).at("grpc_service")?,
            ..Authorizer::default()
        },
        Some(Services::HttpService(service)) => by_http(service).at("http_service")?,
        None => return Err(refused("grpc_service", "must be given, or http_service")),
    };
    let only_if = message
        .filter_enabled_metadata
        .as_ref()
        .map(matcher::metadata);
    Ok(Authorizer {
        callee: service.callee,
        http: service.http,
        only_if: only_if.transpose().at("filter_enabled_metadata")?,
        shown_headers: names("allowed_headers", message.allowed_headers.as_ref())?
            .or(service.shown_headers),
        body: message.with_request_body.as_ref().map(|body| BodyShown {
            max_bytes: body.max_request_bytes as usize,
            partial: body.allow_partial_message,
            as_bytes: body.pack_as_bytes,
        }),
        fails_open: message.failure_mode_allow,
        status_on_error: match &message.status_on_error {
            Some(given) => status(given.code.unsigned_abs())
                .at("status_on_error")?
                .as_u16(),
            None => STATUS_ON_ERROR,
        },
        routes_anew: message.clear_route_cache,
    })
}

fn by_http(message: &proto::HttpService) -> Outcome<Authorizer> {
    let request = message.authorization_request.clone().unwrap_or_default();
    let response = message.authorization_response.clone().unwrap_or_default();
    none_of(&[
        (!message.path_override.is_empty(), "path_override"),
        (message.retry_policy.is_some(), "retry_policy"),
    ])?;
    none_of(&[
        (
            response.allowed_upstream_headers_to_append.is_some(),
            "allowed_upstream_headers_to_append",
        ),
        (
            response.dynamic_metadata_from_headers.is_some(),
            "dynamic_metadata_from_headers",
        ),
    ])?;
    let (mut callee, _) = http_callee(message.server_uri.as_ref(), TIMEOUT).at("server_uri")?;
    callee.headers = each("headers_to_add", &request.headers_to_add, header)?;
    let passed = |field: &str, list: Option<ListStringMatcher>| {
        names(field, list.as_ref()).map(Option::unwrap_or_default)
    };
    #[allow(deprecated)]
    let shown_headers = names("allowed_headers", request.allowed_headers.as_ref())?;
    Ok(Authorizer {
        callee,
        shown_headers,
        http: Some(HttpAuthorizer {
            path_prefix: message.path_prefix.as_str().into(),
            to_upstream: passed(
                "allowed_upstream_headers",
                response.allowed_upstream_headers,
            )?,
            to_client: passed(
                "allowed_client_headers_on_success",
                response.allowed_client_headers_on_success,
            )?,
            to_refused: passed("allowed_client_headers", response.allowed_client_headers)?,
        }),
        ..Authorizer::default()
    })
}

pub(super) fn of_connections(message: &network::ExtAuthz) -> Outcome<Authorizer> {
    none_of(&[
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
        .ok_or_else(|| refused("grpc_service", "must be given"))?;
    let only_if = message
        .filter_enabled_metadata
        .as_ref()
        .map(matcher::metadata);
    Ok(Authorizer {
        callee: grpc_callee(service, TIMEOUT).at("grpc_service")?,
        only_if: only_if.transpose().at("filter_enabled_metadata")?,
        fails_open: message.failure_mode_allow,
        ..Authorizer::default()
    })
}
