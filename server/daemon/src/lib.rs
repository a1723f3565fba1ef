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

mod access;
mod access_tasks;
mod api_endpoints;
pub mod assembly;
mod audit;
mod authentication;
mod authorization;
mod autoscaler_metrics;
mod backoff;
pub mod backup;
mod bootstrap;
mod chaos;
mod clone_check;
mod cluster;
pub mod compaction;
mod conditions;
mod contents;
mod control_loop;
mod credentials;
mod credentials_service;
mod csr_signer;
pub mod decision;
mod directory;
mod disaster_recovery;
mod disk_full;
mod dual_stack_cidr;
mod endpoint;
mod etcd;
mod event;
mod execute;
mod existing_cluster;
mod explain;
mod export;
mod heartbeats;
mod informer;
mod initial_token;
mod join;
mod jwks;
mod keys_service;
mod kubeconfig;
mod leader_tasks;
mod listener;
pub mod maintenance;
mod member_record;
mod membership;
mod mesh;
mod mesh_ca;
mod mesh_service;
mod metrics;
mod network_feed;
mod node_options;
mod options;
pub mod peer_query;
mod peers;
mod policy_admission;
mod recovery_guard;
mod remount;
mod renewal;
mod repair;
mod replica;
mod rotation;
pub mod secrets;
mod server;
mod server_certificates;
pub mod service_account_keys;
pub mod set_aside;
mod startup;
pub mod status;
mod store_replacement;
mod store_space;
mod stored;
mod threads;
pub mod token;
mod witness;
mod workload_certs;

pub use access::revocation_list;
pub use audit::{AuditOptions, Rotation};
pub use contents::contains_server;
pub use directory::{Directory, DirectoryError, Identity};
pub use disaster_recovery::{Recovered, check_quorum_is_lost, recover, survivor};
pub use disk_full::is_disk_full;
pub use endpoint::StableEndpoint;
pub use etcd::EtcdOptions;
pub use export::{ReadableStore, StoreReport};
pub use join::JoinError;
pub use kubeconfig::{KUBECONFIG_CONTEXT, kubeconfig, user_kubeconfig};
pub use member_record::from_proto as member_from_proto;
pub use membership::membership_view;
pub use node_options::NodeOptions;
pub use options::{AuthorizationSource, ServerOptions, Start};
pub use remount::Remounted;
pub use repair::RestartToRepair;
pub use rotation::Key as RotatedKey;
pub use server::run;
pub use threads::STACK_BYTES;
pub use trireme_api::{ETCD_USER_PREFIX, validate_authorization_config};
pub use trireme_proto::raft::MembershipView;
pub use trireme_raft::force_new_cluster::Survivor;
pub use trireme_raft::{HEARTBEAT_MIN_MS, Member, Timing};
pub use trireme_state::CREDENTIALS_CLUSTER_VERSION;
