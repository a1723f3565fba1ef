//! Evaluation of a route's match conditions.

use crate::config::{RouteMatch, matches_header, matches_path, matches_query};
use crate::head::RequestHead;

/// Returns true if the request meets a route's match conditions. Conditions on dynamic metadata are not checked here.
/// `random_value` is generated once per request and determines whether the request is within the route's
/// `runtime_fraction`.
#[must_use]
pub fn matches_route(matches: &RouteMatch, head: &RequestHead, random_value: u64) -> bool {
    matches_path(&matches.path, matches.case_sensitive, head)
        && matches
            .runtime_fraction
            .is_none_or(|fraction| fraction.covers(random_value))
        && (!matches.grpc || head.is_grpc())
        && matches
            .headers
            .iter()
            .all(|matcher| matches_header(matcher, head))
        && matches
            .query
            .iter()
            .all(|matcher| matches_query(matcher, head.path.query()))
}
