//! The proxy: sidecar, gateway, a node's proxy and forward proxy in one program.
//!
//! In come connections (redirected ones, or to a gateway's ports) and configuration (xDS, or a static snapshot); out
//! go connections to the endpoints that `proxy/core` chose, telemetry and logs. Every decision is taken there; here
//! it is carried out.
//!
//! Invariants: a worker is one thread and shares nothing mutable with the others but the decisions' state; a
//! configuration takes effect as one snapshot, for connections and requests that start after it; the last good one
//! stays when the control plane is gone or sends what cannot be applied; nothing is buffered without a named limit;
//! an idle connection owns no buffer.

mod admin;
mod admin_client;
mod allocator;
mod attempt;
mod body;
mod callout;
mod cli;
#[doc(hidden)]
pub mod client_hello;
mod date;
mod deadline;
#[doc(hidden)]
pub mod detect;
mod dns;
mod exchange;
mod ext_authz;
mod fast_hash;
mod filter_chain;
mod graceful_shutdown;
pub mod h1;
pub mod h2;
mod http;
pub mod identity;
mod inspect;
mod listener;
mod mirror;
pub mod net;
mod network_rbac;
mod node_proxy;
mod outlier_sweep;
mod peer_cert;
mod poll_coalescing;
mod poll_on_wake;
mod pool;
mod proxy_protocol;
mod rate_limit;
mod replay;
mod shared;
mod tcp;
pub mod telemetry;
mod tls;
mod tunnel;
mod worker;
pub mod xds;

pub use admin::{Control, Scope, handle_request};
pub use allocator::Allocator;
pub use body::{Body, Response};
pub use cli::{USAGE, main, main_by_name, without_huge_pages};
pub use graceful_shutdown::Drain;
pub use shared::Shared;
pub use tls::Secret;
pub use worker::Worker;

use std::rc::Rc;
use std::sync::Arc;

/// Starts what runs once a process, on this worker: the resolution of names, and the sweeps of outlier detection.
pub fn spawn_background(shared: &Arc<Shared>, net: &Rc<dyn net::Net>) {
    tokio::task::spawn_local(dns::run(shared.clone(), net.clone()));
    tokio::task::spawn_local(outlier_sweep::run(shared.clone()));
}
