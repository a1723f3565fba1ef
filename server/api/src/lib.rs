//! The API server: serves the Kubernetes REST API and its gRPC equivalent (`trireme.v1.Resources`) from one replica, on
//! one port.
//!
//! Requests arrive over TLS (HTTP/1.1 or HTTP/2) or in-process through [`Api::handle`]. They authenticate with a client
//! certificate, a service account token, a bootstrap token or an OIDC token. Responses are objects, lists, tables,
//! watch streams, or a `Status` with the same message as in Kubernetes.
//!
//! One set of handlers serves all kinds in `trireme_model::kinds`: the path is parsed into a route, the route and
//! method into a typed request, a verb executes it, and the result is encoded in the format that the client accepts.
//! gRPC maps to the same typed requests.
//!
//! The modules are layers. Each imports only those listed before it, which `cargo xtask tidy` checks: [`config`],
//! [`metrics`], [`request`], [`storage`], [`egress`], [`auth`], [`filters`], [`conversion`], [`aggregation`],
//! [`admission`], [`registry`], [`controllers`], [`endpoints`], [`server`].
//!
//! Invariants:
//! - The served custom resources are determined by the CRDs on the local replica.
//! - Every write passes authorization and [`admission`], and is one Raft command with the revision that was read as its
//!   precondition. A decision based on a stale read causes a conflict and is retried.
//! - A write that waits for an external call holds nothing but its own object, and makes one call per decision.
//! - Reads are linearizable unless the client requests otherwise. So are rejections and no-op writes.
//! - No request blocks a thread, and expensive requests leave the runtime only through an [`Executor`]. Without one,
//!   the crate runs unchanged in the simulator.
//!
//! Out of scope: workload controllers and scheduling, the exec and port-forward protocols (proxied to the node),
//! certificate management, and membership, whose gRPC service the server passes in.

#![forbid(unsafe_code)]

mod admission;
mod aggregation;
mod auth;
mod config;
mod controllers;
mod conversion;
mod egress;
mod endpoints;
mod filters;
mod metrics;
mod registry;
mod request;
mod server;
mod storage;

pub use admission::{DecisionScope, ExternalPlugin, ExternalPlugins, Operation, Review};
pub use auth::authenticate::MeshToken;
pub use config::ConfigError;
pub use config::Limits;
pub use endpoints::grpc::GrpcServices;
pub use filters::audit::{Audit, AuditLog};
pub use request::identity::{Identity, MASTERS, NODES};
pub use request::offload::{BlockingPool, Executor};
pub use request::respond::{Body, BodyError};
pub use server::api::{Api, bootstrap_objects};
pub use server::config::ApiConfig;
pub use server::permission::Permission;
pub use server::serve::{Listener, Port, serve};
