//! The etcd v3 API: its gRPC services, its JSON gateway, `/version`, its health checks and its metrics.
//!
//! The inputs are a Raft replica and connections whose client is already authenticated. Writes become Raft commands, and
//! reads run on the local replica. [`trireme_state::etcd`] decides the result of both.
//!
//! Invariants: a client reaches only the etcd key space; its share of the Raft log and of the server's memory is limited; a
//! lease never expires early. TLS, the v2 API and membership changes are out of scope.
//!
//! A request passes through these layers, each of which depends only on the ones after it:
//!
//! 1. `connection` serves HTTP, and `router` selects the protocol: `grpc` or the JSON `gateway`.
//! 2. `call` admits and authenticates the call, and `handlers` selects the handler of its `method`.
//! 3. The services implement the methods: `auth`, `compaction`, `election`, `import`, `lease`, `maintenance`, `snapshot`
//!    and `watch`.
//! 4. `session` runs a single `read` or write on behalf of a user.
//! 5. `server` owns the shared state: the replica, the `limits`, the `write` queue and the lease `deadlines`.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod auth;
mod background;
mod bbolt;
mod body;
mod call;
mod call_metrics;
mod compaction;
mod connection;
mod deadlines;
mod election;
mod gateway;
mod grpc;
mod grpc_health;
mod handlers;
mod health;
mod import;
mod lease;
mod limits;
mod maintenance;
mod message;
mod method;
mod metrics;
mod probes;
mod read;
mod router;
mod server;
mod session;
mod snapshot;
mod watch;
mod write;

pub use call::Identity;
pub use server::{Config, Server};

/// A result whose error is sent to the client as a gRPC status.
type Result<T> = std::result::Result<T, trireme_state::etcd::Error>;
