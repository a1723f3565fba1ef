//! Matchers on JWT claims for routes and policies. The `jwt_authn` filter stores the claims in the request's dynamic
//! metadata.

use crate::proto::matcher;

use matcher::metadata_matcher::{PathSegment, path_segment::Segment};
use matcher::value_matcher::MatchPattern;

/// Name of the JWT filter, which is also its dynamic metadata namespace.
pub const FILTER: &str = "envoy.filters.http.jwt_authn";
pub const PAYLOAD: &str = "payload";

fn value(pattern: MatchPattern) -> matcher::ValueMatcher {
    matcher::ValueMatcher {
        match_pattern: Some(pattern),
    }
}

/// Builds a matcher on a filter's dynamic metadata.
pub fn metadata_matcher(
    filter: &str,
    path: &[&str],
    pattern: MatchPattern,
) -> matcher::MetadataMatcher {
    let segment = |key: &&str| PathSegment {
        segment: Some(Segment::Key((*key).to_owned())),
    };
    matcher::MetadataMatcher {
        filter: filter.to_owned(),
        path: path.iter().map(segment).collect(),
        value: Some(value(pattern)),
        invert: false,
    }
}

/// Builds a matcher for a JWT claim. The claim must be either a string that matches `expected`, or a list that contains
/// such a string.
pub fn claim(path: &[&str], expected: matcher::StringMatcher) -> matcher::MetadataMatcher {
    let text = value(MatchPattern::StringMatch(expected));
    let element = matcher::list_matcher::MatchPattern::OneOf(Box::new(text.clone()));
    let list = matcher::ListMatcher {
        match_pattern: Some(element),
    };
    let value_matchers = vec![value(MatchPattern::ListMatch(Box::new(list))), text];
    let either = MatchPattern::OrMatch(matcher::OrMatcher { value_matchers });
    metadata_matcher(FILTER, &[&[PAYLOAD][..], path].concat(), either)
}
