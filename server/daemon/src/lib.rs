//! One server: wiring of consensus, state, API and decisions.
//!
//! In: [`ServerOptions`]. Out: a process that serves the API on one port and Raft on another, and
//! that runs the scheduler and the controllers while it leads.
//!
//! Keeps I1 (controllers write through the API's gRPC form, as any client) and the executor's half
//! of I5: an intent carries its precondition, and a key is not decided again until the view has
//! seen the writes that its last decision made.
//!
//! Deliberately not here: what to do (server/controllers), what an object means (model), how entries are
//! replicated (server/raft).

#![forbid(unsafe_code)]

mod api_endpoints;
pub mod assembly;
mod audit;
mod authentication;
mod autoscaler_metrics;
pub mod backup;
mod bind;
mod bootstrap;
mod cluster;
pub mod compaction;
mod conditions;
mod control_loop;
mod credentials;
mod csr_signer;
mod directory;
mod disaster_recovery;
mod dual_stack_cidr;
mod event;
mod execute;
mod explain;
mod informer;
mod join;
mod jwks;
mod kubeconfig;
mod mesh;
mod mesh_ca;
mod mesh_service;
mod peers;
mod removal_detection;
mod renewal;
mod replica;
pub mod secrets;
mod server;
mod stored;
pub mod token;
mod workload_certs;

pub use audit::{AuditOptions, Rotation};
pub use directory::{Directory, DirectoryError, Identity};
pub use disaster_recovery::{recover, survivor};
pub use join::JoinError;
pub use kubeconfig::{KUBECONFIG_CONTEXT, kubeconfig};
pub use server::{ServerOptions, Start, run};
pub use trireme_raft::{HEARTBEAT_MIN_MS, Timing};
