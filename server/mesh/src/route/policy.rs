//! Translates route policies: retries, fault injection, CORS, redirects, direct responses and consistent hash keys.

use base64::Engine;
use trireme_model::istio::{
    ConsistentHash, CorsPolicy, HttpDirectResponse, HttpFaultInjection, HttpRedirect, HttpRetry,
    RedirectPort, UnmatchedPreflights, grpc_status,
};

use crate::proto::{
    boolean, core, duration, extensions, fractional_percent, hundred_percent, route as pb,
    runtime_fraction, string_match, uint,
};

use crate::app_unreachable;

use extensions::filters::common::fault::v3 as delay;
use extensions::filters::http::{cors::v3 as cors_filter, fault::v3 as fault_filter};

pub const FAULT_FILTER: &str = "envoy.filters.http.fault";
pub const CORS_FILTER: &str = "envoy.filters.http.cors";

/// Istio's default retry conditions.
const DEFAULT_RETRY_ON: &str =
    "connect-failure,refused-stream,unavailable,cancelled,retriable-status-codes";
const DEFAULT_RETRIES: u32 = 2;
/// Maximum number of times that the load balancer picks an upstream host for a retry, in search of a host that the
/// request has not been sent to yet.
const HOST_SELECTION_ATTEMPTS: i64 = 5;
const INBOUND_RETRY_ON: &str = "reset-before-request";
const STATUS_CODES: &str = "retriable-status-codes";

/// Converts a VirtualService's `retries` to an Envoy retry policy, or returns `None` if retries are disabled. `hashed`
/// is true if the destination uses consistent hashing, in which case a retry goes to the same upstream host.
pub fn retry(retries: Option<&HttpRetry>, hashed: bool) -> Option<pb::RetryPolicy> {
    let mut policy = pb::RetryPolicy {
        retry_on: DEFAULT_RETRY_ON.to_owned(),
        num_retries: uint(DEFAULT_RETRIES),
        retry_host_predicate: match hashed {
            true => Vec::new(),
            false => vec![previous_hosts()],
        },
        host_selection_retry_max_attempts: HOST_SELECTION_ATTEMPTS,
        ..pb::RetryPolicy::default()
    };
    let Some(retries) = retries else {
        app_unreachable::add_retry_condition(&mut policy);
        return Some(policy);
    };

    let attempts = u32::try_from(retries.attempts).unwrap_or(0);
    if attempts == 0 {
        return None;
    }
    policy.num_retries = uint(attempts);
    if !retries.retry_on.is_empty() {
        (policy.retry_on, policy.retriable_status_codes) = retry_on(&retries.retry_on);
    }

    app_unreachable::add_retry_condition(&mut policy);
    policy.per_try_timeout = retries
        .per_try_timeout
        .filter(|timeout| !timeout.is_zero())
        .and_then(duration);
    match retries.retry_ignore_previous_hosts {
        Some(true) => policy.retry_host_predicate = vec![previous_hosts()],
        Some(false) => policy.retry_host_predicate.clear(),
        None => {}
    }

    if retries.retry_remote_localities == Some(true) {
        use extensions::retry::priority::previous_priorities::v3::PreviousPrioritiesConfig;
        use pb::retry_policy::{RetryPriority, retry_priority::ConfigType};
        let config = PreviousPrioritiesConfig {
            update_frequency: 2,
        };
        policy.retry_priority = Some(RetryPriority {
            name: "envoy.retry_priorities.previous_priorities".to_owned(),
            config_type: Some(ConfigType::TypedConfig(trireme_proxy_xds::pack(&config))),
        });
    }

    policy.retry_back_off = retries.backoff.map(|base| pb::retry_policy::RetryBackOff {
        base_interval: duration(base),
        ..pb::retry_policy::RetryBackOff::default()
    });
    Some(policy)
}

fn previous_hosts() -> pb::retry_policy::RetryHostPredicate {
    use extensions::retry::host::previous_hosts::v3::PreviousHostsPredicate;
    use pb::retry_policy::{RetryHostPredicate, retry_host_predicate::ConfigType};
    RetryHostPredicate {
        name: "envoy.retry_host_predicates.previous_hosts".to_owned(),
        config_type: Some(ConfigType::TypedConfig(trireme_proxy_xds::pack(
            &PreviousHostsPredicate::default(),
        ))),
    }
}

pub fn inbound_retry() -> pb::RetryPolicy {
    pb::RetryPolicy {
        retry_on: INBOUND_RETRY_ON.to_owned(),
        num_retries: uint(DEFAULT_RETRIES),
        ..pb::RetryPolicy::default()
    }
}

/// Splits Istio's `retryOn` list into Envoy retry conditions and status codes.
fn retry_on(text: &str) -> (String, Vec<u32>) {
    let mut conditions = Vec::new();
    let mut codes = Vec::new();
    for part in text
        .split(',')
        .map(str::trim)
        .filter(|part| !part.is_empty())
    {
        match part.parse::<u32>() {
            Ok(code @ 100..=599) => codes.push(code),
            _ => conditions.push(part),
        }
    }
    if !codes.is_empty() && !conditions.contains(&STATUS_CODES) {
        conditions.push(STATUS_CODES);
    }
    (conditions.join(","), codes)
}

/// Builds the fault filter configuration. Returns `None` if the policy has no delay or abort that Envoy supports.
pub fn fault(fault: &HttpFaultInjection) -> Option<fault_filter::HttpFault> {
    let delay = fault.delay.as_ref().and_then(|injected| {
        Some(delay::FaultDelay {
            percentage: Some(
                injected
                    .percentage
                    .as_ref()
                    .map(fractional_percent)
                    .unwrap_or_default(),
            ),
            fault_delay_secifier: Some(delay::fault_delay::FaultDelaySecifier::FixedDelay(
                duration(injected.fixed_delay?)?,
            )),
        })
    });

    let abort = fault.abort.as_ref().and_then(|injected| {
        use fault_filter::fault_abort::ErrorType;
        let error = match (injected.http_status, &injected.grpc_status) {
            (Some(status), _) => ErrorType::HttpStatus(status),
            (None, Some(status)) => ErrorType::GrpcStatus(grpc_status(status)?),
            (None, None) => return None,
        };
        Some(fault_filter::FaultAbort {
            percentage: Some(
                injected
                    .percentage
                    .as_ref()
                    .map(fractional_percent)
                    .unwrap_or_default(),
            ),
            error_type: Some(error),
            ..fault_filter::FaultAbort::default()
        })
    });
    (delay.is_some() || abort.is_some()).then(|| fault_filter::HttpFault {
        delay,
        abort,
        ..fault_filter::HttpFault::default()
    })
}

pub fn cors(cors: &CorsPolicy) -> cors_filter::CorsPolicy {
    cors_filter::CorsPolicy {
        allow_origin_string_match: cors.allow_origins.iter().filter_map(string_match).collect(),
        allow_methods: cors.allow_methods.join(","),
        allow_headers: cors.allow_headers.join(","),
        expose_headers: cors.expose_headers.join(","),
        max_age: cors
            .max_age
            .map(|age| age.as_secs().to_string())
            .unwrap_or_default(),
        allow_credentials: cors.allow_credentials.and_then(boolean),
        filter_enabled: runtime_fraction(hundred_percent()),
        forward_not_matching_preflights: boolean(
            cors.unmatched_preflights != UnmatchedPreflights::Ignore,
        ),
        ..cors_filter::CorsPolicy::default()
    }
}

/// Builds a redirect action. Returns `None` if Envoy does not support the status code.
pub fn redirect(redirect: &HttpRedirect, port: u32, tls: bool) -> Option<pb::RedirectAction> {
    use pb::redirect_action::{
        PathRewriteSpecifier, RedirectResponseCode as Code, SchemeRewriteSpecifier,
    };
    let scheme = match (redirect.scheme.as_str(), tls) {
        ("", true) => "https",
        ("", false) => "http",
        (scheme, _) => scheme,
    };
    let redirect_port = match (redirect.port, redirect.derive_port) {
        (Some(port), _) => port,
        (None, Some(RedirectPort::FromRequestPort)) => port,
        (None, _) => 0,
    };
    let default = matches!((redirect_port, scheme), (80, "http") | (443, "https"));
    Some(pb::RedirectAction {
        host_redirect: redirect.authority.clone(),
        port_redirect: if default { 0 } else { redirect_port },
        response_code: match redirect.redirect_code {
            0 | 301 => Code::MovedPermanently,
            302 => Code::Found,
            303 => Code::SeeOther,
            307 => Code::TemporaryRedirect,
            308 => Code::PermanentRedirect,
            _ => return None,
        } as i32,
        path_rewrite_specifier: match (redirect.prefix_rewrite.as_str(), redirect.uri.as_str()) {
            ("", "") => None,
            ("", uri) => Some(PathRewriteSpecifier::PathRedirect(uri.to_owned())),
            (prefix, _) => Some(PathRewriteSpecifier::PrefixRewrite(prefix.to_owned())),
        },
        scheme_rewrite_specifier: (!redirect.scheme.is_empty())
            .then(|| SchemeRewriteSpecifier::SchemeRedirect(redirect.scheme.clone())),
        ..pb::RedirectAction::default()
    })
}

pub fn direct_response(response: &HttpDirectResponse) -> pb::DirectResponseAction {
    use core::data_source::Specifier;
    let body = response.body.as_ref().and_then(|body| {
        let engine = base64::engine::general_purpose::STANDARD;
        match (&body.string, &body.bytes) {
            (Some(text), _) => Some(Specifier::InlineString(text.clone())),
            // Admission has already rejected invalid Base64.
            (None, Some(bytes)) => Some(Specifier::InlineBytes(engine.decode(bytes).ok()?)),
            (None, None) => None,
        }
    });
    pb::DirectResponseAction {
        status: response.status,
        body: body.map(|specifier| core::DataSource {
            specifier: Some(specifier),
            ..core::DataSource::default()
        }),
        ..pb::DirectResponseAction::default()
    }
}

/// Converts a DestinationRule's `consistentHash` setting to the hash policy of an Envoy route. Returns `None` if the
/// setting specifies no hash key, such as a header or cookie.
pub fn hash(hash: &ConsistentHash) -> Option<pb::route_action::HashPolicy> {
    use pb::route_action::hash_policy::{
        ConnectionProperties, Cookie, CookieAttribute, Header, PolicySpecifier, QueryParameter,
    };
    let specifier = if let Some(name) = &hash.http_header_name {
        PolicySpecifier::Header(Header {
            header_name: name.clone(),
            ..Header::default()
        })
    } else if let Some(cookie) = &hash.http_cookie {
        PolicySpecifier::Cookie(Cookie {
            name: cookie.name.clone(),
            path: cookie.path.clone(),
            ttl: cookie.ttl.and_then(duration),
            attributes: cookie
                .attributes
                .iter()
                .map(|attribute| CookieAttribute {
                    name: attribute.name.clone(),
                    value: attribute.value.clone(),
                })
                .collect(),
        })
    } else if hash.use_source_ip == Some(true) {
        PolicySpecifier::ConnectionProperties(ConnectionProperties { source_ip: true })
    } else if let Some(name) = &hash.http_query_parameter_name {
        PolicySpecifier::QueryParameter(QueryParameter { name: name.clone() })
    } else {
        return None;
    };
    Some(pb::route_action::HashPolicy {
        policy_specifier: Some(specifier),
        ..pb::route_action::HashPolicy::default()
    })
}
