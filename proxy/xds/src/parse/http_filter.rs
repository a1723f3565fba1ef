//! Parses the HTTP filter chain of an HTTP connection manager.

use std::sync::Arc;

use trireme_proxy_core::config::{HttpFilter, NetworkAuthzFilter, RouterFilter};

use super::error::{ErrorContext, ParseResult, invalid_field, reason, unsupported};
use super::{ext_authz, filter, jwt, rate_limit, rbac_rules};
use crate::pb::envoy::extensions::filters::http::cors::v3::Cors;
use crate::pb::envoy::extensions::filters::http::ext_authz::v3::ExtAuthz;
use crate::pb::envoy::extensions::filters::http::fault::v3::HttpFault;
use crate::pb::envoy::extensions::filters::http::grpc_stats::v3::FilterConfig as GrpcStats;
use crate::pb::envoy::extensions::filters::http::grpc_web::v3::GrpcWeb;
use crate::pb::envoy::extensions::filters::http::jwt_authn::v3::JwtAuthentication;
use crate::pb::envoy::extensions::filters::http::local_ratelimit::v3::LocalRateLimit;
use crate::pb::envoy::extensions::filters::http::ratelimit::v3::RateLimit;
use crate::pb::envoy::extensions::filters::http::rbac::v3 as rbac;
use crate::pb::envoy::extensions::filters::http::router::v3::Router;
use crate::pb::envoy::extensions::filters::network::http_connection_manager::v3 as proto;
use crate::pb::google::protobuf::Any;
use crate::{type_url, unpack};

/// Names of Istio's HTTP filters that the proxy accepts in its configuration but does not run. Their functions are
/// built in: the proxy always collects stats, identifies peer workloads, and derives the upstream ALPN from the
/// cluster.
const IGNORED_FILTERS: &[&str] = &[
    "istio.stats",
    "istio.metadata_exchange",
    "istio.alpn",
    "istio_authn",
    "envoy.filters.http.grpc_stats",
];

pub(super) fn http_filters(messages: &[proto::HttpFilter]) -> ParseResult<Vec<HttpFilter>> {
    let mut filters = Vec::with_capacity(messages.len());
    for (index, message) in messages.iter().enumerate() {
        match parse_filter(message).at_element("http_filters", index, &message.name) {
            Ok(read) => filters.extend(read),
            Err(_) if message.is_optional => {}
            Err(error) => return Err(error),
        }
    }
    match filters.last() {
        Some(HttpFilter::Router(_)) => Ok(filters),
        _ => Err(invalid_field(
            "http_filters",
            "must end with the router filter",
        )),
    }
}

fn parse_filter(message: &proto::HttpFilter) -> ParseResult<Vec<HttpFilter>> {
    use proto::http_filter::ConfigType;
    unsupported(message.disabled, "disabled")?;
    let name: Arc<str> = message.name.as_str().into();
    match &message.config_type {
        _ if IGNORED_FILTERS.contains(&&*name) => Ok(vec![HttpFilter::Other(name)]),
        Some(ConfigType::TypedConfig(any)) => typed(name, any).at("typed_config"),
        Some(ConfigType::ConfigDiscovery(_)) => Err(invalid_field(
            "config_discovery",
            "is not supported by this proxy",
        )),
        None => Err(invalid_field("typed_config", "is required")),
    }
}

fn typed(name: Arc<str>, any: &Any) -> ParseResult<Vec<HttpFilter>> {
    let url = any.type_url.as_str();
    let filter = if url == type_url::<Router>() {
        HttpFilter::Router(router(&unpack(any)?)?)
    } else if url == type_url::<HttpFault>() {
        let policy = Arc::new(filter::fault(&unpack(any)?)?);
        HttpFilter::Fault { name, policy }
    } else if url == type_url::<Cors>() {
        HttpFilter::Cors { name, policy: None }
    } else if url == type_url::<LocalRateLimit>() {
        let limit = Arc::new(rate_limit::local(&unpack(any)?)?);
        HttpFilter::LocalRateLimit { name, limit }
    } else if url == type_url::<RateLimit>() {
        let filter = Arc::new(rate_limit::global(&unpack(any)?)?);
        HttpFilter::RateLimit { name, filter }
    } else if url == type_url::<JwtAuthentication>() {
        let rules = Arc::new(jwt::rules(&unpack(any)?)?);
        HttpFilter::JwtAuthn { name, rules }
    } else if url == type_url::<ExtAuthz>() {
        let authorizer = Arc::new(ext_authz::http_filter(&unpack(any)?)?);
        HttpFilter::ExtAuthz { name, authorizer }
    } else if url == type_url::<rbac::Rbac>() {
        return rbac_filters(&name, &unpack(any)?);
    } else if url == type_url::<GrpcWeb>() {
        HttpFilter::GrpcWeb
    } else if url == type_url::<GrpcStats>() {
        HttpFilter::Other(name)
    } else {
        return Err(reason(format!(
            "HTTP filters of type {url} are not supported by this proxy"
        )));
    };
    Ok(vec![filter])
}

fn rbac_filters(name: &Arc<str>, message: &rbac::Rbac) -> ParseResult<Vec<HttpFilter>> {
    unsupported(message.matcher.is_some(), "matcher")?;
    unsupported(message.shadow_matcher.is_some(), "shadow_matcher")?;
    let authz_filters = rbac_rules::parse_filters(
        message.rules.as_ref(),
        message.shadow_rules.as_ref(),
        &message.shadow_rules_stat_prefix,
    )?;
    let filters = authz_filters.into_iter().map(|guard| {
        let name = name.clone();
        match guard {
            NetworkAuthzFilter::Rules(rules) => HttpFilter::Rbac { name, rules },
            NetworkAuthzFilter::Shadow(shadow_rules) => HttpFilter::ShadowRbac {
                name,
                shadow: shadow_rules,
            },
            NetworkAuthzFilter::Authorizer(authorizer) => HttpFilter::ExtAuthz { name, authorizer },
        }
    });
    Ok(filters.collect())
}

fn router(message: &Router) -> ParseResult<RouterFilter> {
    unsupported(!message.upstream_log.is_empty(), "upstream_log")?;
    unsupported(
        !message.strict_check_headers.is_empty(),
        "strict_check_headers",
    )?;
    let only_codec = message
        .upstream_http_filters
        .iter()
        .all(|filter| filter.name == "envoy.filters.http.upstream_codec");
    unsupported(!only_codec, "upstream_http_filters")?;
    Ok(RouterFilter {
        suppress_envoy_headers: message.suppress_envoy_headers,
        respect_expected_rq_timeout: message.respect_expected_rq_timeout,
    })
}
