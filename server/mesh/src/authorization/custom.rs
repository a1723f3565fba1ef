//! Implements the AuthorizationPolicy action `CUSTOM`. An RBAC filter in shadow (non-enforcing) mode marks the traffic
//! that matches the policy. The `ext_authz` filter that follows it sends the marked traffic to the external
//! authorization provider.

use trireme_model::istio::Duration;

use super::{HTTP_FILTER, NETWORK_FILTER};
use crate::claims;
use crate::mesh_config::Authorizer;
use crate::proto::{
    core, extensions, hcm, http_filter, kind, listener, matcher, network_filter, wildcard_match,
};
use crate::provider::{ProviderService, header};
use crate::view::View;

use extensions::filters::http::ext_authz::v3 as http;
use extensions::filters::network::ext_authz::v3 as network;

pub const SHADOW_STAT_PREFIX: &str = "istio_ext_authz_";

/// Returns the name prefix of the shadow RBAC policies that mark traffic for an external authorization provider. The
/// provider's `ext_authz` filter only runs if a policy with this prefix matched.
pub fn policy_prefix(provider: &str) -> String {
    format!("istio-ext-authz({provider})-")
}

fn shadow_match(filter: &str, provider: &str) -> Option<matcher::MetadataMatcher> {
    let key = format!("{SHADOW_STAT_PREFIX}shadow_effective_policy_id");
    let prefix_match = matcher::value_matcher::MatchPattern::StringMatch(wildcard_match(
        &(policy_prefix(provider) + "*"),
    ));
    Some(claims::metadata_matcher(filter, &[&key], prefix_match))
}

/// Returns the timeout for calls to an external authorization provider. The default is ten minutes, as in Istio.
fn timeout(options: &Authorizer) -> Duration {
    options.timeout.unwrap_or(Duration::from_secs(600))
}

fn headers(names: &[String]) -> Option<matcher::ListStringMatcher> {
    let patterns = names
        .iter()
        .map(|name| wildcard_match(&name.to_ascii_lowercase()))
        .collect();
    (!names.is_empty()).then_some(matcher::ListStringMatcher { patterns })
}

/// Builds the HTTP `ext_authz` filter. Returns `None` if the provider or its service does not exist.
pub fn http_ext_authz(view: &View, name: &str) -> Option<hcm::HttpFilter> {
    use http::ext_authz::Services;
    let provider = view.mesh.provider(name)?;
    let options = provider.authorizer()?;
    let provider_service = ProviderService::of(view, provider)?;
    let status = i32::try_from(options.status_on_error)
        .ok()
        .filter(|status| *status != 0);
    let body = options.include_request_body_in_check.as_ref();
    let filter = http::ExtAuthz {
        services: Some(match provider.envoy_ext_authz_grpc {
            Some(_) => Services::GrpcService(provider_service.grpc(timeout(options))),
            None => Services::HttpService(http_service(options, &provider_service)),
        }),
        transport_api_version: core::ApiVersion::V3 as i32,
        failure_mode_allow: options.fail_open,
        status_on_error: status.map(|code| kind::HttpStatus { code }),
        with_request_body: body.map(|body| http::BufferSettings {
            max_request_bytes: body.max_request_bytes,
            allow_partial_message: body.allow_partial_message,
            pack_as_bytes: body.pack_as_bytes,
        }),
        allowed_headers: headers(&options.include_request_headers_in_check),
        filter_enabled_metadata: shadow_match(HTTP_FILTER, name),
        ..http::ExtAuthz::default()
    };
    Some(http_filter("envoy.filters.http.ext_authz", &filter))
}

fn http_service(options: &Authorizer, provider_service: &ProviderService<'_>) -> http::HttpService {
    let added = options.include_additional_headers_in_check.iter();
    http::HttpService {
        server_uri: Some(provider_service.http("", timeout(options))),
        path_prefix: options.path_prefix.clone(),
        authorization_request: Some(http::AuthorizationRequest {
            headers_to_add: added.map(|(name, value)| header(name, value)).collect(),
            ..http::AuthorizationRequest::default()
        }),
        authorization_response: Some(http::AuthorizationResponse {
            allowed_upstream_headers: headers(&options.headers_to_upstream_on_allow),
            allowed_client_headers: headers(&options.headers_to_downstream_on_deny),
            allowed_client_headers_on_success: headers(&options.headers_to_downstream_on_allow),
            ..http::AuthorizationResponse::default()
        }),
        ..http::HttpService::default()
    }
}

/// Builds the network `ext_authz` filter. Only gRPC providers can authorize TCP connections.
pub fn network_ext_authz(view: &View, name: &str) -> Option<listener::Filter> {
    let provider = view.mesh.provider(name)?;
    let options = provider.envoy_ext_authz_grpc.as_ref()?;
    let filter = network::ExtAuthz {
        stat_prefix: "tcp.".to_owned(),
        grpc_service: Some(ProviderService::of(view, provider)?.grpc(timeout(options))),
        transport_api_version: core::ApiVersion::V3 as i32,
        failure_mode_allow: options.fail_open,
        filter_enabled_metadata: shadow_match(NETWORK_FILTER, name),
        ..network::ExtAuthz::default()
    };
    Some(network_filter("envoy.filters.network.ext_authz", &filter))
}
