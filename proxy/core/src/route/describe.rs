//! Human-readable descriptions of route matchers, used to explain why a request does or does not match a route.

use std::fmt;

use crate::config::{
    HeaderMatch, HeaderMatcher, PathMatch, QueryMatch, StringMatch, StringMatcher,
};

/// Describes a string matcher as a verb phrase. The caller puts the word "must" in front of the phrase.
fn string(matcher: &StringMatcher) -> String {
    let case = if matcher.ignore_case {
        " (case-insensitive)"
    } else {
        ""
    };
    match &matcher.pattern {
        StringMatch::Exact(text) => format!("be {text:?}{case}"),
        StringMatch::Prefix(text) => format!("begin with {text:?}{case}"),
        StringMatch::Suffix(text) => format!("end with {text:?}{case}"),
        StringMatch::Contains(text) => format!("contain {text:?}{case}"),
        StringMatch::Regex(regex) => format!("match {:?}", regex.source()),
    }
}

fn presence(present: bool) -> String {
    if present { "be present" } else { "be absent" }.to_owned()
}

/// Describes a path matcher as a verb phrase, such as `begin with "/api"`. The caller puts the word "must" in front of
/// the phrase.
pub fn path(matcher: &PathMatch) -> String {
    match matcher {
        PathMatch::Prefix(text) => format!("begin with {text:?}"),
        PathMatch::Exact(text) => format!("be {text:?}"),
        PathMatch::Regex(regex) | PathMatch::Template(regex) => {
            format!("match {:?}", regex.source())
        }
        PathMatch::SeparatedPrefix(text) => format!("be {text:?} or below it"),
        PathMatch::Connect => "be that of a CONNECT request".to_owned(),
    }
}

/// Describes a header matcher, which may be inverted, as a verb phrase. The caller puts the word "must" in front of the
/// phrase.
pub fn header(matcher: &HeaderMatcher) -> String {
    let description = match &matcher.matcher {
        HeaderMatch::Present(present) => presence(*present),
        HeaderMatch::String(matcher) => string(matcher),
        HeaderMatch::Range { start, end } => format!("be a number in the range [{start}, {end})"),
    };
    format!("{}{description}", if matcher.invert { "not " } else { "" })
}

/// Describes a query parameter matcher as a verb phrase. The caller puts the word "must" in front of the phrase.
pub fn query(matcher: &QueryMatch) -> String {
    match matcher {
        QueryMatch::Present(present) => presence(*present),
        QueryMatch::String(matcher) => string(matcher),
    }
}

/// Displays a value in quotes, or `absent` if it is missing.
pub struct Value<'a>(pub Option<&'a str>);

impl fmt::Display for Value<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(text) => write!(out, "{text:?}"),
            None => out.write_str("absent"),
        }
    }
}
