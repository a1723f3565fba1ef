//! Evaluation of string, header, query and path matchers.

use std::borrow::Cow;

use http::HeaderName;

use super::matcher::{
    HeaderMatch, HeaderMatcher, PathMatch, QueryMatch, QueryMatcher, StringMatch, StringMatcher,
};
use crate::head::RequestHead;
use crate::headers::Headers;

/// Returns true if `text` matches.
#[must_use]
pub fn matches_string(matcher: &StringMatcher, text: &str) -> bool {
    let ignore_case = matcher.ignore_case;
    match &matcher.pattern {
        StringMatch::Exact(pattern) => equal(text, pattern, ignore_case),
        StringMatch::Prefix(pattern) => starts_with(text, pattern, ignore_case),
        StringMatch::Suffix(pattern) => text
            .len()
            .checked_sub(pattern.len())
            .and_then(|start| text.get(start..))
            .is_some_and(|end| equal(end, pattern, ignore_case)),
        StringMatch::Contains(pattern) => {
            if ignore_case {
                text.to_ascii_lowercase()
                    .contains(&pattern.to_ascii_lowercase())
            } else {
                text.contains(&**pattern)
            }
        }
        StringMatch::Regex(regex) => regex.matches(text),
    }
}

/// Returns true if any value of the request header named by `matcher` matches. An absent header does not match, even if
/// the matcher sets `invert`. Two kinds of matcher can still match an absent header: presence checks, and matchers that
/// set `treat_missing_as_empty`.
#[must_use]
pub fn matches_header(matcher: &HeaderMatcher, head: &RequestHead) -> bool {
    match &matcher.key {
        Some(key) => matches_values(matcher, &head.headers, key),
        None => {
            let value = head.first(&matcher.name);
            matches_any(matcher, value.into_iter().map(Cow::Borrowed))
        }
    }
}

/// Evaluates a header matcher against a header list, such as that of a response.
pub(crate) fn matches_values(matcher: &HeaderMatcher, headers: &Headers, key: &HeaderName) -> bool {
    matches_any(matcher, crate::head::values(headers, key))
}

/// Evaluates a header matcher against values that the caller has looked up.
pub(crate) fn matches_any<'a>(
    matcher: &HeaderMatcher,
    mut values: impl Iterator<Item = Cow<'a, str>>,
) -> bool {
    let Some(first) = values.next() else {
        return match matcher.matcher {
            HeaderMatch::Present(present) => present == matcher.invert,
            _ => matcher.treat_missing_as_empty && (matches_one(matcher, "") != matcher.invert),
        };
    };
    let matched = matches_one(matcher, &first) || values.any(|value| matches_one(matcher, &value));
    matched != matcher.invert
}

fn matches_one(matcher: &HeaderMatcher, value: &str) -> bool {
    match &matcher.matcher {
        HeaderMatch::Present(present) => *present,
        HeaderMatch::String(string) => matches_string(string, value),
        HeaderMatch::Range { start, end } => value
            .trim()
            .parse::<i64>()
            .is_ok_and(|number| (*start..*end).contains(&number)),
    }
}

/// Returns true if the first value of the query parameter matches.
#[must_use]
pub fn matches_query(matcher: &QueryMatcher, query: Option<&str>) -> bool {
    let value = query.and_then(|query| first_parameter(query, &matcher.name));
    match &matcher.matcher {
        QueryMatch::Present(present) => value.is_some() == *present,
        QueryMatch::String(string) => value.is_some_and(|value| matches_string(string, value)),
    }
}

/// Returns the first value of a query parameter, without percent-decoding it.
pub(crate) fn first_parameter<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query.split('&').find_map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (key == name).then_some(value)
    })
}

/// Returns true if the request's path matches.
pub(crate) fn matches_path(path: &PathMatch, case_sensitive: bool, head: &RequestHead) -> bool {
    let ignore_case = !case_sensitive;
    let text = head.path.path();
    // A CONNECT request has no path, so only the CONNECT matcher applies.
    if head.method == http::Method::CONNECT {
        return matches!(path, PathMatch::Connect);
    }
    match path {
        PathMatch::Prefix(prefix) => starts_with(text, prefix, ignore_case),
        PathMatch::Exact(exact) => equal(text, exact, ignore_case),
        PathMatch::Regex(regex) | PathMatch::Template(regex) => regex.matches(text),
        PathMatch::SeparatedPrefix(prefix) => {
            starts_with(text, prefix, ignore_case)
                && (text.len() == prefix.len() || text.as_bytes()[prefix.len()] == b'/')
        }
        PathMatch::Connect => false,
    }
}

fn equal(one: &str, other: &str, ignore_case: bool) -> bool {
    if ignore_case {
        one.eq_ignore_ascii_case(other)
    } else {
        one == other
    }
}

fn starts_with(text: &str, prefix: &str, ignore_case: bool) -> bool {
    if ignore_case {
        text.get(..prefix.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    } else {
        // The route prefixes of one virtual host usually differ in their last byte. Comparing that byte first rejects
        // most prefixes without a `memcmp` call.
        let text = text.as_bytes();
        let prefix = prefix.as_bytes();
        text.get(..prefix.len())
            .is_some_and(|start| start.last() == prefix.last() && start == prefix)
    }
}
