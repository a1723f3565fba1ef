//! Host and path rewrites, and redirect locations.

use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue};

use crate::config::{
    HostRewrite, PathMatch, PathRewrite, Redirect, RegexRewrite, Route, RouteForward,
};
use crate::head::RequestHead;
use crate::headers::Headers;
use crate::route::MatchedRoute;

/// Header that preserves the path from before a rewrite.
pub(crate) const ORIGINAL_PATH: HeaderName = HeaderName::from_static("x-envoy-original-path");
/// Header that preserves the authority from before a rewrite.
pub(crate) const ORIGINAL_HOST: HeaderName = HeaderName::from_static("x-envoy-original-host");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// Sets the authority. An invalid header value is ignored.
pub(crate) fn set_authority(head: &mut RequestHead, authority: &str) {
    if let Ok(value) = HeaderValue::from_str(authority) {
        head.authority = value;
    }
}

/// Sets the path and query string. An invalid path is ignored.
pub(crate) fn set_path(head: &mut RequestHead, path: &str) {
    if let Ok(path) = PathAndQuery::try_from(path) {
        head.path = path;
    }
}

/// Sets or removes the query parameter `name` in the request's path. All existing occurrences are removed. If `value`
/// is `Some`, the parameter is then appended with that value.
pub(crate) fn set_parameter(head: &mut RequestHead, name: &str, value: Option<&str>) {
    let is_other = |pair: &&str| {
        let raw_name = pair.split('=').next().unwrap_or_default();
        !pair.is_empty() && percent_encoding::percent_decode_str(raw_name).ne(name.bytes())
    };
    let added = value.map(|value| format!("{name}={value}"));
    let other_pairs = head
        .path
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(is_other);
    let query = other_pairs
        .chain(added.as_deref())
        .collect::<Vec<_>>()
        .join("&");
    let mark = if query.is_empty() { "" } else { "?" };
    let path = format!("{}{mark}{query}", head.path.path());
    set_path(head, &path);
}

/// Replaces the authority, and optionally preserves the previous authority in `x-forwarded-host` and
/// `x-envoy-original-host`.
pub(crate) fn replace_authority(
    head: &mut RequestHead,
    authority: &str,
    append_forwarded_host: bool,
    keep_original: bool,
) {
    let previous = head.authority.clone();
    if !previous.is_empty() {
        if append_forwarded_host {
            append_forwarded(&mut head.headers, &previous);
        }
        if keep_original {
            head.headers.insert(ORIGINAL_HOST, previous);
        }
    }
    set_authority(head, authority);
}

/// Appends a host to `x-forwarded-host`, unless it is already the last entry.
fn append_forwarded(headers: &mut Headers, host: &HeaderValue) {
    let existing = headers
        .get(&FORWARDED_HOST)
        .and_then(|value| value.to_str().ok());
    let next = match (existing, host.to_str()) {
        (Some(existing), Ok(host)) if !existing.is_empty() => {
            if existing.rsplit(',').next().map(str::trim) == Some(host) {
                return;
            }
            HeaderValue::from_str(&format!("{existing},{host}")).ok()
        }
        _ => Some(host.clone()),
    };
    if let Some(next) = next {
        headers.insert(FORWARDED_HOST, next);
    }
}

/// Applies the route's host rewrite to the request's authority. Envoy's `auto_host_rewrite` is not applied here,
/// because it needs the upstream host, which is selected later.
pub(crate) fn rewrite_authority(
    matched_route: &MatchedRoute,
    head: &mut RequestHead,
    keep_original: bool,
) {
    let Some(forward) = matched_route.forward() else {
        return;
    };
    // A host rewrite can be configured on the selected weighted cluster and on the route. Apply the weighted cluster's
    // rewrite first, without saving the original authority in a header. The route's rewrite may then override the
    // result.
    if let Some(literal) = matched_route
        .weighted()
        .and_then(|weighted| weighted.host_rewrite_literal.as_ref())
    {
        set_authority(head, literal);
    }

    let authority = match &forward.host_rewrite {
        Some(HostRewrite::Literal(literal)) => literal.to_string(),
        Some(HostRewrite::Header(name)) => match head.headers.get(name) {
            Some(value) => value.to_str().unwrap_or("").to_owned(),
            None => return,
        },
        Some(HostRewrite::PathRegex(rewrite)) => replace(rewrite, head.path.path()),
        Some(HostRewrite::Auto) | None => return,
    };
    if !authority.is_empty() {
        replace_authority(
            head,
            &authority,
            forward.append_x_forwarded_host,
            keep_original,
        );
    }
}

/// Applies the route's path rewrite.
pub(crate) fn rewrite_path(
    forward: &RouteForward,
    route: &Route,
    head: &mut RequestHead,
    keep_original: bool,
) {
    let Some(rewrite) = &forward.path_rewrite else {
        return;
    };
    let path = match rewrite {
        PathRewrite::Prefix(prefix) if prefix.is_empty() => return,
        PathRewrite::Prefix(prefix) => with_prefix(route, head, prefix),
        PathRewrite::Regex(rewrite) => with_path(head, &replace(rewrite, head.path.path())),
        PathRewrite::Full(path) => with_path(head, path),
    };
    change_path(head, &path, keep_original);
}

fn change_path(head: &mut RequestHead, path: &str, keep_original: bool) {
    if keep_original && let Ok(original) = HeaderValue::from_str(head.path.as_str()) {
        head.headers.insert(ORIGINAL_PATH, original);
    }
    set_path(head, path);
}

/// Returns the request's path and query string with a prefix rewrite applied: `prefix` replaces the part of the path
/// that the route matched.
fn with_prefix(route: &Route, head: &RequestHead, prefix: &str) -> String {
    let path_and_query = head.path.as_str();
    let matched = match &route.matches.path {
        PathMatch::Prefix(matched)
        | PathMatch::Exact(matched)
        | PathMatch::SeparatedPrefix(matched) => matched.len(),
        PathMatch::Regex(_) | PathMatch::Template(_) => head.path.path().len(),
        PathMatch::Connect => 0,
    };
    format!("{prefix}{}", path_and_query.get(matched..).unwrap_or(""))
}

/// Returns `path` with the request's query string appended.
fn with_path(head: &RequestHead, path: &str) -> String {
    match head.path.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    }
}

fn replace(rewrite: &RegexRewrite, text: &str) -> String {
    rewrite.pattern.replace_all(text, &rewrite.substitution)
}

/// Returns the location of a redirect. Like Envoy, this function first applies the redirect's prefix rewrite or regular
/// expression rewrite to the request's path.
pub(crate) fn redirect(
    redirect: &Redirect,
    route: &Route,
    head: &mut RequestHead,
    keep_original: bool,
) -> String {
    if let Some(rewrite) = &redirect.regex {
        let path = with_path(head, &replace(rewrite, head.path.path()));
        change_path(head, &path, keep_original);
    } else if let Some(prefix) = redirect
        .prefix
        .as_deref()
        .filter(|prefix| !prefix.is_empty())
    {
        let path = with_prefix(route, head, prefix);
        change_path(head, &path, keep_original);
    }
    location(redirect, head)
}

/// Returns the HTTPS location for a plaintext request that requires TLS.
pub(crate) fn https_location(head: &RequestHead) -> String {
    let redirect = Redirect {
        status: http::StatusCode::MOVED_PERMANENTLY,
        https: true,
        scheme: None,
        host: None,
        port: None,
        path: None,
        prefix: None,
        regex: None,
        strip_query: false,
    };
    location(&redirect, head)
}

fn location(redirect: &Redirect, head: &RequestHead) -> String {
    let request_scheme = head.scheme();
    let scheme = match &redirect.scheme {
        Some(scheme) if !scheme.is_empty() => scheme,
        _ if redirect.https => "https",
        _ => request_scheme,
    };
    let mut out = format!("{scheme}://");
    match redirect.host.as_deref().filter(|host| !host.is_empty()) {
        Some(host) => out.push_str(host),
        None => out.push_str(host_for(head, scheme, redirect.port.is_some())),
    }

    if let Some(port) = redirect.port {
        out.push(':');
        crate::decimal::push_number(u64::from(port), &mut out);
    }
    match redirect.path.as_deref().filter(|path| !path.is_empty()) {
        Some(path) => {
            out.push_str(path);
            if !path.contains('?')
                && !redirect.strip_query
                && let Some(query) = head.path.query()
            {
                out.push('?');
                out.push_str(query);
            }
        }
        None if redirect.strip_query => out.push_str(head.path.path()),
        None => out.push_str(head.path.as_str()),
    }
    out
}

/// Returns the request's host for use in a redirect location. The port is dropped if the redirect sets its own port, or
/// if the redirect changes the scheme and the port is the default port of the old scheme.
fn host_for<'a>(head: &'a RequestHead, scheme: &str, other_port: bool) -> &'a str {
    let host = head.authority();
    let end = if host.starts_with('[') {
        host.rfind("]:").map(|at| at + 1)
    } else {
        host.rfind(':')
    };
    let Some(end) = end else { return host };
    let port = &host[end..];
    let previous = head
        .first("x-forwarded-proto")
        .unwrap_or_else(|| head.scheme());
    let default = scheme != previous
        && ((previous == "https" && port == ":443") || (previous == "http" && port == ":80"));
    if other_port || default {
        &host[..end]
    } else {
        host
    }
}
