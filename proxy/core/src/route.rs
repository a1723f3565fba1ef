//! Route matching: selects the virtual host, route and weighted cluster for a request.
//!
//! The virtual host is selected by the request's authority, and then the first matching route is used. Each request has
//! one random value, which decides `runtime_fraction` matches, the choice of weighted cluster and whether the request
//! is mirrored. Envoy uses its stream ID in the same way.

mod describe;
mod domains;
mod matching;
mod route_match;
mod trace;

pub use domains::Domains;
pub(crate) use matching::{first_parameter, matches_any, matches_values};
pub use matching::{matches_header, matches_query, matches_route, matches_string};
pub(crate) use route_match::without_port;
pub use route_match::{Lookup, MatchedRoute, choose_weighted, find, find_with};
pub use trace::{Trace, TraceStep, explain, explain_with};
