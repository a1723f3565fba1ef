//! The parity cases, with one module per feature.

mod circuit_breakers;
mod connections;
mod dns;
mod ext_authz;
mod fault_injection;
mod generated;
mod global_rate_limit;
mod grpc_web;
mod headers;
mod http2;
mod jwt;
mod load_balancing;
mod local_rate_limit;
mod matching;
mod mtls;
mod outlier_detection;
mod protocols;
mod rbac;
mod retries;
mod rewriting;
mod telemetry;
mod timeouts;
mod tls;
mod updates;

use crate::case::Case;

/// Returns all cases, in the order in which the report lists them.
pub fn all() -> Vec<Case> {
    [
        // These come first, because one of them waits for listeners to drain.
        generated::cases(),
        matching::cases(),
        rbac::cases(),
        jwt::cases(),
        ext_authz::cases(),
        mtls::cases(),
        telemetry::cases(),
        rewriting::cases(),
        headers::cases(),
        timeouts::cases(),
        retries::cases(),
        load_balancing::cases(),
        circuit_breakers::cases(),
        outlier_detection::cases(),
        fault_injection::cases(),
        local_rate_limit::cases(),
        protocols::cases(),
        global_rate_limit::cases(),
        http2::cases(),
        grpc_web::cases(),
        connections::cases(),
        dns::cases(),
        tls::cases(),
        updates::cases(),
    ]
    .into_iter()
    .flatten()
    .collect()
}
