//! An application that its own proxy cannot reach: it is ending, or has crashed. Its proxy still takes connections, so
//! clients do not see their connecting fail; the answer that it gives in the application's place is marked, and clients
//! that try again where connecting fails do so here too. Nothing of the request was seen by anybody, so that is as safe.

use crate::proto::{accesslog, core, hcm, route};

/// The header of such an answer.
const HEADER: &str = "x-trireme-unreached";
/// Envoy's flag for a connection that could not be made.
const CONNECTION_FAILURE: &str = "UF";
const CONNECT_FAILURE: &str = "connect-failure";
const RETRIABLE_HEADERS: &str = "retriable-headers";

/// Marks the answers of a connection manager that stands before an application.
pub fn local_reply_config() -> hcm::LocalReplyConfig {
    use accesslog::access_log_filter::FilterSpecifier;
    let failed = accesslog::ResponseFlagFilter {
        flags: vec![CONNECTION_FAILURE.to_owned()],
    };
    hcm::LocalReplyConfig {
        mappers: vec![hcm::ResponseMapper {
            filter: Some(accesslog::AccessLogFilter {
                filter_specifier: Some(FilterSpecifier::ResponseFlagFilter(failed)),
            }),
            headers_to_add: vec![core::HeaderValueOption {
                header: Some(core::HeaderValue {
                    key: HEADER.to_owned(),
                    value: "true".to_owned(),
                    ..core::HeaderValue::default()
                }),
                append_action: core::header_value_option::HeaderAppendAction::OverwriteIfExistsOrAdd
                    as i32,
                ..core::HeaderValueOption::default()
            }],
            ..hcm::ResponseMapper::default()
        }],
        ..hcm::LocalReplyConfig::default()
    }
}

/// Lets a policy that retries failures to connect retry marked answers.
pub fn add_retry_condition(policy: &mut route::RetryPolicy) {
    use route::header_matcher::HeaderMatchSpecifier;
    let mut conditions = policy.retry_on.split(',').map(str::trim);
    if !conditions.any(|condition| condition == CONNECT_FAILURE) {
        return;
    }
    policy.retry_on = format!("{},{RETRIABLE_HEADERS}", policy.retry_on);
    policy.retriable_headers.push(route::HeaderMatcher {
        name: HEADER.to_owned(),
        header_match_specifier: Some(HeaderMatchSpecifier::PresentMatch(true)),
        ..route::HeaderMatcher::default()
    });
}

/// The conditions of a policy as its author knows them.
pub fn user_conditions(policy: &route::RetryPolicy) -> &str {
    let all = policy.retry_on.as_str();
    all.strip_suffix(RETRIABLE_HEADERS)
        .and_then(|rest| rest.strip_suffix(','))
        .unwrap_or(all)
}
