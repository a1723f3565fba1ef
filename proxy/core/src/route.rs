//! Route matching: selects the virtual host, route and weighted cluster for a request.
//!
//! The request's authority selects the virtual host. The first matching route of that virtual host is used. One random
//! value is generated per request and used for three decisions: `runtime_fraction` matches, the choice of weighted
//! cluster, and request mirroring. Envoy uses its stream ID for the same decisions.

mod describe;
mod matching;
mod route_match;
mod trace;

pub use matching::matches_route;
pub(crate) use route_match::without_port;
pub use route_match::{Lookup, MatchedRoute, choose_weighted, find, find_with};
pub use trace::{Trace, TraceStep, explain, explain_with};
