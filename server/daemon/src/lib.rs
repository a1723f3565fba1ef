//! The server daemon, which wires together Raft, the store, the API server and the controllers.
//!
//! [`run`] takes [`ServerOptions`], and serves the API on one port and Raft on another. While this server is the
//! leader, it also runs the scheduler and the controllers.
//!
//! Three invariants hold. Controllers' writes pass the same admission as any other client's. Every write that a
//! controller plans carries its precondition. An object is not reconciled again until the controllers' cache includes
//! the writes from its previous reconciliation.
//!
//! Controller logic is in `server/controllers`, object semantics are in `lib/rules`, and replication is in
//! `server/raft`.

#![forbid(unsafe_code)]

// The processes: a server or a witness, and their settings.
mod options;
mod server;
mod witness;

// The components that a server assembles, and the tasks that it runs as the leader.
pub mod assembly;
mod leader_tasks;

// What a server serves and reconciles.
mod api;
mod controllers;
mod grpc;
mod mesh;

// Operations on the cluster.
pub mod backup;
pub mod cluster;
pub mod maintenance;
mod recovery;
mod rotation;

// The state and the identity of one server.
mod network;
pub mod replication;
pub mod security;
pub mod storage;

// The foundations, which depend on no other module.
pub mod decision;
mod runtime;

pub use api::audit::{AuditOptions, Rotation};
pub use api::authorization::AuthorizationSource;
pub use api::etcd::EtcdOptions;
pub use backup::export::{ReadableStore, StoreReport};
pub use cluster::join::JoinError;
pub use cluster::membership::membership_view;
pub use network::endpoint::StableEndpoint;
pub use options::node_options::NodeOptions;
pub use options::{ServerOptions, Start};
pub use recovery::disaster_recovery::{Recovered, check_quorum_is_lost, recover, survivor};
pub use replication::member_record::from_proto as member_from_proto;
pub use replication::repair::RestartToRepair;
pub use rotation::Key as RotatedKey;
pub use runtime::threads::STACK_BYTES;
pub use security::access::revocation_list;
pub use security::kubeconfig::{KUBECONFIG_CONTEXT, kubeconfig, user_kubeconfig};
pub use server::run;
pub use storage::contents::contains_server;
pub use storage::directory::{Directory, DirectoryError, Identity};
pub use storage::disk_full::is_disk_full;
pub use storage::remount::Remounted;
pub use trireme_api::{ETCD_USER_PREFIX, validate_authorization_config};
pub use trireme_proto::raft::MembershipView;
pub use trireme_raft::force_new_cluster::Survivor;
pub use trireme_raft::{HEARTBEAT_MIN_MS, Member, Timing};
pub use trireme_state::CREDENTIALS_CLUSTER_VERSION;
