//! What routes and policies ask of a token: its claims, as the filter that checked it has left them in the request's metadata.

use crate::proto::matcher;

use matcher::metadata_matcher::{PathSegment, path_segment::Segment};
use matcher::value_matcher::MatchPattern;

/// The filter, and its key for the claims.
pub const FILTER: &str = "envoy.filters.http.jwt_authn";
pub const PAYLOAD: &str = "payload";

fn value(pattern: MatchPattern) -> matcher::ValueMatcher {
    matcher::ValueMatcher {
        match_pattern: Some(pattern),
    }
}

/// Anything that a filter has noted.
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

/// That a claim is such a text, or a list with one.
pub fn claim(path: &[&str], wanted: matcher::StringMatcher) -> matcher::MetadataMatcher {
    let text = value(MatchPattern::StringMatch(wanted));
    let among = matcher::list_matcher::MatchPattern::OneOf(Box::new(text.clone()));
    let list = matcher::ListMatcher {
        match_pattern: Some(among),
    };
    let value_matchers = vec![value(MatchPattern::ListMatch(Box::new(list))), text];
    let either = MatchPattern::OrMatch(matcher::OrMatcher { value_matchers });
    metadata_matcher(FILTER, &[&[PAYLOAD][..], path].concat(), either)
}
