//! Kubernetes' REST API and its gRPC form (`trireme.v1.Resources`) over one replica, on one port.
//!
//! In: HTTP requests (TLS, HTTP/1.1 and HTTP/2) or their socketless form ([`Api::handle`]), with the identity
//! of a client certificate, or of a token: a service account's, a bootstrap token, or one that others sign.
//! Out: objects, lists, tables, watch streams, or a `Status` in Kubernetes' own words.
//!
//! One handler set over the table of kinds (`trireme_model::kinds`): a path becomes a [`route`], a route and
//! a method become a typed request, a [`verb`] carries it out, [`respond`] writes the result in the form that
//! the client accepts. gRPC maps to the same typed requests.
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
mod api;
mod audit;
mod authenticate;
mod authorize;
mod body;
mod bootstrap;
mod config;
mod conversion;
mod definitions;
mod document;
mod document_page;
mod failure;
mod grpc;
mod handle;
mod identity;
mod impersonate;
mod issuers;
mod metrics;
mod offload;
mod params;
mod pretty;
mod proxy;
mod reach;
mod respond;
mod route;
mod secret_access;
mod serve;
mod shape;
mod store;
mod stream_proxy;
mod subresource;
mod token;
mod turns;
mod uid;
mod usage;
mod verb;
mod views;
mod watch_body;
mod webhook;

pub use admission::{Ground, Operation, OuterStage, OuterStages, Review};
pub use api::{Api, ConfigError, bootstrap_objects};
pub use audit::{Audit, AuditLog};
pub use authenticate::MeshToken;
pub use config::{ApiConfig, Limits};
pub use grpc::{GrpcServices, Permission};
pub use identity::{Identity, MASTERS, NODES};
pub use offload::{BlockingPool, Executor};
pub use respond::{Body, BodyError};
pub use serve::{Listener, Port, serve};
