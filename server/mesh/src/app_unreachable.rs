//! Retries for requests that a sidecar cannot deliver to its own application, because the application is shutting down
//! or has crashed. The sidecar still accepts connections, so clients see no connect failure. The sidecar therefore adds
//! a marker header to the error response that it generates, and clients that retry on `connect-failure` also retry on
//! that header. This is as safe as retrying a connect failure, because the application never received the request.
//!
//! The marker is valid for one hop between two proxies. An application that relayed it would cause the retry of a
//! request that it has already processed. So a sidecar sends the marker only over mesh mTLS, and every route
//! configuration removes it from the responses that pass through.

use trireme_proxy_xds::metadata::UNREACHED_HEADER;

use crate::proto::{accesslog, core, hcm, route};

/// Envoy's response flag for an upstream connection failure.
const CONNECTION_FAILURE: &str = "UF";
const CONNECT_FAILURE: &str = "connect-failure";
const RETRIABLE_HEADERS: &str = "retriable-headers";

/// Makes a sidecar's inbound connection manager add the marker to its error response when it cannot connect to its
/// application.
pub fn mark_local_replies(manager: &mut hcm::HttpConnectionManager) {
    use accesslog::access_log_filter::FilterSpecifier;
    let failed = accesslog::ResponseFlagFilter {
        flags: vec![CONNECTION_FAILURE.to_owned()],
    };
    let mapper = hcm::ResponseMapper {
        filter: Some(accesslog::AccessLogFilter {
            filter_specifier: Some(FilterSpecifier::ResponseFlagFilter(failed)),
        }),
        headers_to_add: vec![core::HeaderValueOption {
            header: Some(core::HeaderValue {
                key: UNREACHED_HEADER.to_owned(),
                value: "true".to_owned(),
                ..core::HeaderValue::default()
            }),
            append_action: core::header_value_option::HeaderAppendAction::OverwriteIfExistsOrAdd
                as i32,
            ..core::HeaderValueOption::default()
        }],
        ..hcm::ResponseMapper::default()
    };
    let replies = manager.local_reply_config.get_or_insert_default();
    replies.mappers.push(mapper);
}

/// If `policy` retries on `connect-failure`, makes it also retry responses with the `x-trireme-unreached` header. The
/// destination's sidecar sets that header when it cannot connect to its application.
pub fn add_retry_condition(policy: &mut route::RetryPolicy) {
    use route::header_matcher::HeaderMatchSpecifier;
    let mut conditions = policy.retry_on.split(',').map(str::trim);
    if !conditions.any(|condition| condition == CONNECT_FAILURE) {
        return;
    }
    policy.retry_on = format!("{},{RETRIABLE_HEADERS}", policy.retry_on);
    policy.retriable_headers.push(route::HeaderMatcher {
        name: UNREACHED_HEADER.to_owned(),
        header_match_specifier: Some(HeaderMatchSpecifier::PresentMatch(true)),
        ..route::HeaderMatcher::default()
    });
}

/// Returns a policy's retry conditions as the user configured them, without the `retriable-headers` condition that
/// [`add_retry_condition`] appends.
pub fn user_conditions(policy: &route::RetryPolicy) -> &str {
    let all = policy.retry_on.as_str();
    all.strip_suffix(RETRIABLE_HEADERS)
        .and_then(|rest| rest.strip_suffix(','))
        .unwrap_or(all)
}
