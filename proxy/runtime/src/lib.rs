//! The Envoy-compatible data plane. One binary serves as sidecar, gateway, node proxy and forward proxy.
//!
//! The proxy accepts downstream connections that are either redirected to it or made to a gateway's ports. Its
//! configuration comes from xDS or from a static file. It produces upstream connections, telemetry and logs. The
//! `proxy/core` crate makes every routing decision, and this crate performs the I/O.
//!
//! Invariants:
//!
//! - Each worker is one thread. The only mutable state that workers share is defined in `proxy/core`.
//! - Each configuration update is applied atomically. It affects only connections and requests that start afterwards.
//! - The last valid configuration stays active if the control plane is unreachable or sends an invalid configuration.
//! - Every buffer has a size limit, defined as a named constant or setting.
//! - An idle connection holds no buffer.

mod admin;
mod admin_client;
mod app_metrics;
mod attempt;
mod callout;
mod cli;
#[doc(hidden)]
pub mod client_hello;
#[doc(hidden)]
pub mod detect;
mod dns;
mod dns_capture;
mod downstream;
mod exchange;
mod ext_authz;
mod filter_chain;
mod grpc;
mod http;
pub mod identity;
mod inspect;
mod listener;
mod listener_table;
mod mirror;
pub mod net;
mod network_rbac;
mod node_proxy;
mod outlier_sweep;
mod peer_cert;
mod poll_coalescing;
mod pool;
mod proxy_protocol;
mod rate_limit;
mod shared;
mod span_export;
mod tcp;
pub mod telemetry;
mod tls;
mod tunnel;
mod worker;
mod worker_loop;
pub mod xds;

pub use admin::{Control, Scope, handle_request};
pub use cli::{USAGE, main, main_by_name, without_huge_pages};
pub use shared::Shared;
pub use tls::Secret;
pub use trireme_http_codec::Drain;
pub use worker::Worker;

use std::rc::Rc;
use std::sync::Arc;

/// Spawns the per-process background tasks on this worker: DNS resolution and outlier detection sweeps.
pub fn spawn_background(shared: &Arc<Shared>, net: &Rc<dyn net::Net>) {
    tokio::task::spawn_local(dns::run(shared.clone(), net.clone()));
    tokio::task::spawn_local(outlier_sweep::run(shared.clone()));
}
