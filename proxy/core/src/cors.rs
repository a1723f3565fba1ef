//! The CORS filter.

use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN,
};
use http::{HeaderName, HeaderValue, Method};

use crate::config::{CorsPolicy, StringMatch, matches_string};
use crate::head::RequestHead;
use crate::headers::Headers;

const REQUEST_PRIVATE_NETWORK: &str = "access-control-request-private-network";
const ALLOW_PRIVATE_NETWORK: HeaderName =
    HeaderName::from_static("access-control-allow-private-network");

/// The CORS headers to add to the response for an allowed origin.
#[derive(Clone, Debug)]
pub(crate) struct AllowedOrigin {
    origin: HeaderValue,
    credentials: bool,
    expose: Option<Arc<str>>,
}

/// The decision of the CORS filter.
#[derive(Clone, Debug)]
pub(crate) enum Verdict {
    /// The request continues, and its response gets these CORS headers, if any.
    Continue(Option<AllowedOrigin>),
    /// The request is a preflight request. The proxy responds with 200, the given headers and, if the origin is
    /// allowed, the CORS headers for that origin.
    Preflight(Headers, Option<AllowedOrigin>),
}

/// Evaluates the CORS policies for a request. `policies` is ordered from most to least specific. A policy may be
/// enforced for only a fraction of requests, and `random_value`, the request's random number, decides whether this
/// request is in that fraction.
pub(crate) fn decide(
    policies: &[&Arc<CorsPolicy>],
    head: &RequestHead,
    random_value: u64,
) -> Verdict {
    let Some(first) = policies.first() else {
        return Verdict::Continue(None);
    };
    let enforced = first.enabled.is_none_or(|share| share.covers(random_value));
    let Some(origin) = head.headers.get(ORIGIN).filter(|origin| !origin.is_empty()) else {
        return Verdict::Continue(None);
    };
    if !enforced {
        return Verdict::Continue(None);
    }

    let allowed = policies
        .iter()
        .find(|policy| !policy.allow_origins.is_empty())
        .is_some_and(|policy| allows(policy, origin));
    let credentials = policies
        .iter()
        .find_map(|policy| policy.allow_credentials)
        .unwrap_or(false);
    let text = |field: fn(&CorsPolicy) -> &Option<Arc<str>>| {
        policies
            .iter()
            .find_map(|policy| field(policy).as_ref().filter(|text| !text.is_empty()))
    };
    let allowed_origin = allowed.then(|| AllowedOrigin {
        origin: origin.clone(),
        credentials,
        expose: text(|policy| &policy.expose_headers).cloned(),
    });
    let requested = head
        .headers
        .get(ACCESS_CONTROL_REQUEST_METHOD)
        .filter(|method| !method.is_empty());
    let Some(requested) = requested.filter(|_| head.method == Method::OPTIONS) else {
        return Verdict::Continue(allowed_origin);
    };

    let forwards = policies
        .iter()
        .find_map(|policy| policy.forward_not_matching_preflights)
        .unwrap_or(true);
    if !allowed && forwards {
        return Verdict::Continue(allowed_origin);
    }

    let mut headers = Headers::new();
    if allowed {
        headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
    }
    if credentials {
        headers.insert(
            ACCESS_CONTROL_ALLOW_CREDENTIALS,
            HeaderValue::from_static("true"),
        );
    }

    if let Some(methods) = text(|policy| &policy.allow_methods) {
        insert(
            &mut headers,
            ACCESS_CONTROL_ALLOW_METHODS,
            methods,
            Some(requested),
        );
    }

    if let Some(names) = text(|policy| &policy.allow_headers) {
        let requested = head.headers.get(ACCESS_CONTROL_REQUEST_HEADERS);
        insert(&mut headers, ACCESS_CONTROL_ALLOW_HEADERS, names, requested);
    }
    if let Some(age) = text(|policy| &policy.max_age) {
        insert(&mut headers, ACCESS_CONTROL_MAX_AGE, age, None);
    }

    if policies
        .iter()
        .any(|policy| policy.allow_private_network_access)
        && head.first(REQUEST_PRIVATE_NETWORK) == Some("true")
    {
        headers.insert(ALLOW_PRIVATE_NETWORK, HeaderValue::from_static("true"));
    }
    Verdict::Preflight(headers, allowed_origin)
}

/// Adds the CORS headers for an allowed origin to a response.
pub(crate) fn add_response_headers(allowed_origin: &AllowedOrigin, headers: &mut Headers) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, allowed_origin.origin.clone());
    if allowed_origin.credentials {
        headers.insert(
            ACCESS_CONTROL_ALLOW_CREDENTIALS,
            HeaderValue::from_static("true"),
        );
    }
    if let Some(expose) = &allowed_origin.expose {
        insert(headers, ACCESS_CONTROL_EXPOSE_HEADERS, expose, None);
    }
}

fn allows(policy: &CorsPolicy, origin: &HeaderValue) -> bool {
    let Ok(origin) = origin.to_str() else {
        return false;
    };
    policy.allow_origins.iter().any(|matcher| {
        matches!(&matcher.pattern, StringMatch::Exact(all) if &**all == "*")
            || matches_string(matcher, origin)
    })
}

/// Sets a CORS response header to the configured `value`. If `value` is `*` and the client's preflight request asked
/// for specific values (`requested`), those are sent instead.
fn insert(headers: &mut Headers, name: HeaderName, value: &str, requested: Option<&HeaderValue>) {
    let value = match (value, requested) {
        ("*", Some(requested)) => Some(requested.clone()),
        (value, _) => HeaderValue::from_str(value).ok(),
    };
    if let Some(value) = value {
        headers.insert(name, value);
    }
}
