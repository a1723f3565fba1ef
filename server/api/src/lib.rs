//! Kubernetes' REST API and its gRPC form (`trireme.v1.Resources`) over one replica, on one port.
//!
//! In: HTTP requests (TLS, HTTP/1.1 and HTTP/2) or their socketless form ([`Api::handle`]), with the identity
//! of a client certificate, or of a token: a service account's, a bootstrap token, or one that others sign.
//! Out: objects, lists, tables, watch streams, or a `Status` in Kubernetes' own words.
//!
//! One handler set over the table of kinds (`trireme_model::kinds`): a path becomes a route, a route and
//! a method become a typed request, a verb carries it out, the response encoder writes the result in the form that
//! the client accepts. gRPC maps to the same typed requests.
//!
//! The modules are layers. Each imports only those listed before it, which `cargo xtask tidy` checks: [`config`],
//! [`metrics`], [`request`], [`storage`], [`egress`], [`auth`], [`filters`], [`conversion`], [`aggregation`],
//! [`admission`], [`registry`], [`controllers`], [`endpoints`], [`server`].
//!
//! Invariants:
//! - What is served besides the built-in kinds follows from the definitions that this server's replica has.
//! - Every write passes authorization and the stages of [`admission`], and is one Raft command that carries its
//!   precondition (the revision read); what was decided on a stale read becomes a conflict and is decided again.
//! - A write that waits for an answer from outside holds nothing but its own object, and asks once for a decision.
//! - Reads are linearizable unless the caller asked otherwise; so are refusals and writes that change nothing.
//! - No request path blocks a thread, and expensive requests leave the runtime only through an [`Executor`]: without
//!   one, the crate runs unchanged in the simulator.
//!
//! Deliberately absent: decisions (controllers, scheduling), the terminal protocols of exec and port-forward
//! (they are spliced to the node), certificates, and membership, whose gRPC service the server passes in.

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
