//! The API server: serves the Kubernetes REST API and its gRPC equivalent (`trireme.v1.Resources`) from one replica of
//! the store, on one port.
//!
//! Requests arrive over TLS (HTTP/1.1 or HTTP/2) or in-process through [`Api::handle`]. They authenticate with a client
//! certificate, a service account token, a bootstrap token or an OIDC token. Responses are objects, lists, tables,
//! watch streams, or a `Status` with the same message as in Kubernetes.
//!
//! One set of handlers serves all kinds in `trireme_model::kinds`. The path is parsed into a route, and the route and
//! method become a typed request. A verb executes that request, and the result is encoded in the format that the client
//! accepts. gRPC calls map to the same typed requests.
//!
//! The modules are layers. Each imports only the modules listed before it, which `cargo xtask tidy` checks: `config`,
//! `metrics`, `request`, `storage`, `egress`, `auth`, `filters`, `conversion`, `aggregation`,
//! `admission`, `registry`, `controllers`, `endpoints`, `server`.
//!
//! Invariants:
//! - The served custom resources are determined by the CRDs on the local replica.
//! - Every write passes authorization and `admission`, and is committed as one Raft command. The command's
//!   precondition is the revision that the write read, so a write based on a stale read causes a conflict and is
//!   retried.
//! - While a write waits for an external call, such as a webhook, it holds no resource other than its own object. The
//!   write makes only one call for each decision that it needs.
//! - Reads are linearizable unless the client requests otherwise. Rejected writes and no-op writes are also
//!   linearizable.
//! - No request blocks a thread, and expensive requests are moved off the async runtime only through an [`Executor`].
//!   Without an `Executor`, the crate runs unchanged in the simulator.
//!
//! Out of scope: workload controllers and scheduling, the exec and port-forward protocols (proxied to the node),
//! certificate management, and cluster membership. The server that embeds this crate passes in the membership gRPC
//! service.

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
pub use auth::authorize::{InvalidAuthorizationConfig, validate_authorization_config};
pub use config::ConfigError;
pub use config::Limits;
pub use endpoints::grpc::{GrpcServices, LocalClient, LocalVerb, LocalWrite, unbuffered};
pub use filters::audit::{Audit, AuditLog, annotate_audit_event};
pub use request::identity::{ETCD_USER_PREFIX, Identity, MASTERS, NODES};
pub use request::offload::{BlockingPool, Executor};
pub use request::respond::{Body, BodyError};
pub use request::wake_queue::WakeQueue;
pub use server::api::{Api, bootstrap_objects};
pub use server::config::ApiConfig;
pub use server::permission::Permission;
pub use server::secret_access::SecretAccess;
pub use server::serve::{Listener, Port, serve};
pub use storage::revocation;
