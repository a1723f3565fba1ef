//! Translates VirtualService match conditions into Envoy route matches.

use std::collections::{BTreeMap, BTreeSet};

use trireme_model::istio::{HttpMatchRequest, StringMatch, claim_of_header};

use crate::claims;
use crate::proto::{boolean, matcher, regex, route as pb, string_match, wildcard_match};
use crate::view::selects;

use pb::route_match::PathSpecifier;

/// Returns a match for every request.
pub fn match_any() -> pb::RouteMatch {
    pb::RouteMatch {
        path_specifier: Some(PathSpecifier::Prefix("/".to_owned())),
        ..pb::RouteMatch::default()
    }
}

/// Returns true if the match accepts every request, which makes later routes unreachable.
pub fn is_catch_all(matched: &pb::RouteMatch) -> bool {
    let any_path = match &matched.path_specifier {
        Some(PathSpecifier::Prefix(prefix)) => prefix == "/",
        Some(PathSpecifier::SafeRegex(regex)) => regex.regex == ".*" || regex.regex == "*",
        _ => false,
    };
    any_path
        && matched.headers.is_empty()
        && matched.query_parameters.is_empty()
        && matched.dynamic_metadata.is_empty()
}

/// Returns true if a VirtualService match condition applies to the proxy that is being configured. If the condition
/// lists gateways, it must list one of `gateways`. Otherwise, its `sourceNamespace` and `sourceLabels` must match
/// `namespace` and `labels`.
pub fn source_matches(
    matched: &HttpMatchRequest,
    labels: &BTreeMap<String, String>,
    namespace: &str,
    gateways: &BTreeSet<String>,
) -> bool {
    if !matched.gateways.is_empty() {
        return matched
            .gateways
            .iter()
            .any(|gateway| gateways.contains(gateway));
    }
    selects(&matched.source_labels, labels)
        && (matched.source_namespace.is_empty() || matched.source_namespace == namespace)
}

pub fn route_match(matched: &HttpMatchRequest) -> pb::RouteMatch {
    let mut out = match_any();
    for (name, value) in &matched.headers {
        match claim(name, value, false) {
            Some(claim) => out.dynamic_metadata.push(claim),
            None => out.headers.push(header(name, value)),
        }
    }

    for (name, value) in &matched.without_headers {
        if let Some(claim) = claim(name, value, true) {
            out.dynamic_metadata.push(claim);
            continue;
        }
        let mut matcher = header(name, value);
        matcher.invert_match = true;
        // For a `withoutHeaders` condition on a header's value, treat a missing header as empty, so that a request
        // without the header satisfies the inverted match.
        matcher.treat_missing_header_as_empty = string_match(value).is_some();
        out.headers.push(matcher);
    }

    out.headers.sort_by(|one, other| one.name.cmp(&other.name));
    for (name, value) in [
        (":method", &matched.method),
        (":authority", &matched.authority),
        (":scheme", &matched.scheme),
    ] {
        if let Some(value) = value {
            out.headers.push(header(name, value));
        }
    }

    if let Some(uri) = &matched.uri {
        out.path_specifier = Some(match uri {
            StringMatch::Exact(path) => PathSpecifier::Path(path.clone()),
            StringMatch::Prefix(prefix) => PathSpecifier::Prefix(prefix.clone()),
            StringMatch::Regex(text) => PathSpecifier::SafeRegex(regex(text)),
            StringMatch::Present => PathSpecifier::Prefix("/".to_owned()),
        });
    }

    out.case_sensitive = boolean(!matched.ignore_uri_case);
    for (name, value) in &matched.query_params {
        use pb::query_parameter_matcher::QueryParameterMatchSpecifier as Specifier;
        out.query_parameters.push(pb::QueryParameterMatcher {
            name: name.clone(),
            query_parameter_match_specifier: Some(match string_match(value) {
                Some(matcher) => Specifier::StringMatch(matcher),
                None => Specifier::PresentMatch(true),
            }),
        });
    }
    out
}

/// Builds a JWT claim matcher if `name` is one of the special header names with which a VirtualService matches on
/// claims. Returns `None` for an ordinary header name.
fn claim(name: &str, value: &StringMatch, invert: bool) -> Option<matcher::MetadataMatcher> {
    let path = claim_of_header(name)?;
    let expected = string_match(value).unwrap_or_else(|| wildcard_match("*"));
    Some(matcher::MetadataMatcher {
        invert,
        ..claims::claim(&path, expected)
    })
}

pub fn header(name: &str, value: &StringMatch) -> pb::HeaderMatcher {
    use pb::header_matcher::HeaderMatchSpecifier as Specifier;
    pb::HeaderMatcher {
        name: name.to_owned(),
        header_match_specifier: Some(match string_match(value) {
            Some(matcher) => Specifier::StringMatch(matcher),
            None => Specifier::PresentMatch(true),
        }),
        ..pb::HeaderMatcher::default()
    }
}
