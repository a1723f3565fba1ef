//! The proxy's decision logic as pure functions and values, with no sockets, clocks or system randomness.
//!
//! **Inputs:** a configuration ([`config::Snapshot`]), request heads, events, the time ([`Nanos`]) and random numbers.
//! **Outputs:** effects that the runtime (`trireme-proxy`), the simulator or a test performs.
//!
//! ```text
//! config             immutable configuration from the control plane, replaced atomically
//! upstream           runtime state of clusters: hosts, health, limits
//! exchange           the state machine of one request, which uses:
//!   route            virtual hosts, route matching, weighted clusters, route explanations
//!   balance          load balancing: EDF, ring hash, Maglev, priorities, localities, subsets
//!   circuit_breaker  limits on connections, requests and retries
//!   retry_backoff    retry conditions and backoff
//!   jwt              JWT authentication; the claims become dynamic metadata
//!   rbac             authorization policies
//!   span             trace context propagation
//!   fault, ratelimit, cors, rewrite, timeouts
//! outlier_detection  ejection of failing hosts
//! ```
//!
//! **Invariants**
//! - Every request gets exactly one response ([`exchange`]).
//! - Limits are never exceeded, and every permit is released on every path ([`circuit_breaker`]).
//! - At most the configured percentage of hosts is ejected, and hosts are un-ejected only by sweeps
//!   ([`outlier_detection`]).
//! - A route and the clusters that it refers to come from the same [`upstream::LiveConfig`], which combines the
//!   configuration with the runtime state.
//! - The same inputs produce the same outputs: there is no observable hash map order and no hidden state.
//!
//! The behavior follows Envoy. Each module names the part of Envoy that it reproduces, and the parity tests in
//! `tests/envoy-parity` compare it with a real Envoy. Intentional differences: a retry uses a host that has not been
//! attempted if there is one, however often the load balancer selects an attempted one; circuit breaker counts and
//! ejections survive changes to a cluster's configuration.
//!
//! Non-goals: connections and connection pools (except for their admission, [`upstream::admit`]), TLS, bodies, logs and
//! metrics, and active health checks.

#![forbid(unsafe_code)]

pub mod balance;
pub mod circuit_breaker;
pub mod config;
mod cors;
mod decimal;
pub mod exchange;
pub mod fault;
pub mod flags;
pub mod format;
pub mod grpc_web;
mod hash;
mod header_change;
pub mod jwks;
pub mod jwt;
pub mod metadata;
mod name_index;
pub mod outlier_detection;
pub mod peer_certificate;
pub mod planted;
pub mod ratelimit;
pub mod rbac;
pub mod retry_backoff;
mod rewrite;
pub mod route;
pub mod span;
mod time;
mod timeouts;
pub mod upstream;

pub use time::Nanos;
pub use timeouts::Timeouts;
pub use trireme_http_types::{head, headers};
