//! The cases, a file for each matter.

mod access;
mod authorizers;
mod balancing;
mod breakers;
mod connections;
mod faults;
mod global_limits;
mod headers;
mod http2;
mod identities;
mod limits;
mod matching;
mod names;
mod outliers;
mod protocols;
mod retries;
mod rewriting;
mod telemetry;
mod timeouts;
mod tls;
mod tokens;
mod updates;

use crate::case::Case;

/// All of them, in the order in which the table shows them.
pub fn all() -> Vec<Case> {
    [
        matching::cases(),
        access::cases(),
        tokens::cases(),
        authorizers::cases(),
        identities::cases(),
        telemetry::cases(),
        rewriting::cases(),
        headers::cases(),
        timeouts::cases(),
        retries::cases(),
        balancing::cases(),
        breakers::cases(),
        outliers::cases(),
        faults::cases(),
        limits::cases(),
        protocols::cases(),
        global_limits::cases(),
        http2::cases(),
        connections::cases(),
        names::cases(),
        tls::cases(),
        updates::cases(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
