//! Route matching: selects the virtual host, route and weighted cluster for a request.
//!
//! The virtual host is selected by the authority, and then the first matching route is used. As with Envoy's stream ID,
//! one random value per request decides `runtime_fraction` matches, weighted clusters and mirroring.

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
