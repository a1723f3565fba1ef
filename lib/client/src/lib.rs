//! Client for Trireme's gRPC API (`trireme.v1`), used by node agents, controllers and the CLI.
//!
//! A client is configured with server addresses and a TLS identity. Its calls take and return objects as JSON, and
//! identify their type by a [`Kind`](trireme_model::kinds::Kind). Errors from the API server carry a Kubernetes
//! `Status`. The crate also provides watches, and [`Informer`]s that resume watching after server failures.
//!
//! Every call completes by its deadline. A write that may have reached a server is never silently resent;
//! [`Error::Lost`] is returned instead. An informer never duplicates or skips a change. The exception is a relist,
//! which delivers only the net result of the changes that the informer missed.
//!
//! A [`Client`] discovers the cluster's servers and fails over from a server that loses quorum.
//! [`Client::with_state_file`] keeps the list of servers across restarts.
//!
//! Read caching and the REST API are deliberately out of scope.

#![forbid(unsafe_code)]

mod authentication;
mod binding;
mod call;
mod client;
mod clock;
mod cluster;
mod config;
mod connect;
mod credentials;
mod error;
mod event;
mod heartbeat;
mod informer;
pub mod kubeconfig;
mod maintenance;
pub mod manifests;
mod members;
mod mesh;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod network_feed;
mod page;
mod pool;
mod rpc;
mod setup;
mod tls;
mod token;
mod transaction;
mod unverified;
mod watch;

#[doc(hidden)]
pub use call::LONG_POLL_DURATION;
pub use client::{
    ApplyOptions, Client, DeleteOptions, Deletion, ListOptions, ObjectList, PatchType,
};
pub use clock::now;
#[allow(deprecated)]
pub use cluster::authority;
pub use cluster::{Backup, NodeClaim, ca_bundle, join, join_node, renew, renew_node};
pub use config::ClientConfig;
pub use connect::{Dialer, Stream, tcp_dialer};
pub use error::Error;
pub use event::{Event, EventRecorder, EventSink, EventWriter, events};
pub use heartbeat::HeartbeatSender;
pub use informer::{Change, Informer, InformerOptions};
pub use maintenance::MaintenanceCall;
pub use members::persist_servers;
pub use tls::{TlsError, certificate_sha256, client_config, live_config, pinned_config};
pub use token::{JoinToken, TokenError};
pub use trireme_atomic_file::KnownServers;
pub use trireme_proto::{v1, v2};
pub use unverified::unverified_config;
pub use watch::{Watch, WatchEvent, WatchOptions};
