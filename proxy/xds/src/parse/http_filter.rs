//! The filters of an HTTP connection manager.

use std::sync::Arc;

use trireme_proxy_core::config::{Guard, HttpFilter, RouterFilter};

use super::refusal::{At, Outcome, reason, refused, unsupported};
use super::{access, authorizer, filter, rate_limit, token};
use crate::pb::envoy::extensions::filters::http::cors::v3::Cors;
use crate::pb::envoy::extensions::filters::http::ext_authz::v3::ExtAuthz;
use crate::pb::envoy::extensions::filters::http::fault::v3::HttpFault;
use crate::pb::envoy::extensions::filters::http::grpc_stats::v3::FilterConfig as GrpcStats;
use crate::pb::envoy::extensions::filters::http::jwt_authn::v3::JwtAuthentication;
use crate::pb::envoy::extensions::filters::http::local_ratelimit::v3::LocalRateLimit;
use crate::pb::envoy::extensions::filters::http::ratelimit::v3::RateLimit;
use crate::pb::envoy::extensions::filters::http::rbac::v3 as rbac;
use crate::pb::envoy::extensions::filters::http::router::v3::Router;
use crate::pb::envoy::extensions::filters::network::http_connection_manager::v3 as proto;
use crate::pb::google::protobuf::Any;
use crate::{type_url, unpack};

/// Filters of Istio's sidecars that change nothing here: statistics are kept by every proxy of
/// ours, peers are known by other means, and ALPN follows from the cluster.
const PASSED_OVER: &[&str] = &[
    "istio.stats",
    "istio.metadata_exchange",
    "istio.alpn",
    "istio_authn",
    "envoy.filters.http.grpc_stats",
];

pub(super) fn all(messages: &[proto::HttpFilter]) -> Outcome<Vec<HttpFilter>> {
    let mut filters = Vec::with_capacity(messages.len());
    for (index, message) in messages.iter().enumerate() {
        match one(message).at_element("http_filters", index, &message.name) {
            Ok(read) => filters.extend(read),
            Err(_) if message.is_optional => {}
            Err(refusal) => return Err(refusal),
        }
    }
    match filters.last() {
        Some(HttpFilter::Router(_)) => Ok(filters),
        _ => Err(refused("http_filters", "must end with the router")),
    }
}

fn one(message: &proto::HttpFilter) -> Outcome<Vec<HttpFilter>> {
    use proto::http_filter::ConfigType;
    unsupported(message.disabled, "disabled")?;
    let name: Arc<str> = message.name.as_str().into();
    match &message.config_type {
        _ if PASSED_OVER.contains(&&*name) => Ok(vec![HttpFilter::Other(name)]),
        Some(ConfigType::TypedConfig(any)) => typed(name, any).at("typed_config"),
        Some(ConfigType::ConfigDiscovery(_)) => Err(refused(
            "config_discovery",
            "is not supported by this proxy",
        )),
        None => Err(refused("typed_config", "must be given")),
    }
}

fn typed(name: Arc<str>, any: &Any) -> Outcome<Vec<HttpFilter>> {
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
        let rules = Arc::new(token::rules(&unpack(any)?)?);
        HttpFilter::Tokens { name, rules }
    } else if url == type_url::<ExtAuthz>() {
        let authorizer = Arc::new(authorizer::of_requests(&unpack(any)?)?);
        HttpFilter::Authorizer { name, authorizer }
    } else if url == type_url::<rbac::Rbac>() {
        return policies(&name, &unpack(any)?);
    } else if url == type_url::<GrpcStats>() {
        HttpFilter::Other(name)
    } else {
        return Err(reason(format!(
            "HTTP filters of type {url} are not supported by this proxy"
        )));
    };
    Ok(vec![filter])
}

fn policies(name: &Arc<str>, message: &rbac::Rbac) -> Outcome<Vec<HttpFilter>> {
    unsupported(message.matcher.is_some(), "matcher")?;
    unsupported(message.shadow_matcher.is_some(), "shadow_matcher")?;
    let guards = access::guards(
        message.rules.as_ref(),
        message.shadow_rules.as_ref(),
        &message.shadow_rules_stat_prefix,
    )?;
    let filters = guards.into_iter().map(|guard| {
        let name = name.clone();
        match guard {
            Guard::Rules(rules) => HttpFilter::Access { name, rules },
            Guard::Trial(trial) => HttpFilter::Trial { name, trial },
            Guard::Authorizer(authorizer) => HttpFilter::Authorizer { name, authorizer },
        }
    });
    Ok(filters.collect())
}

fn router(message: &Router) -> Outcome<RouterFilter> {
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
