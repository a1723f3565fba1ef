//! The etcd v3 API: its gRPC services, its JSON gateway, `/version` and `/health`.
//!
//! The inputs are a Raft replica and connections whose client is already authenticated. Writes become Raft commands, and
//! reads run on the local replica. [`trireme_state::etcd`] decides the result of both.
//!
//! Invariants: a client reaches only the etcd key space; its share of the Raft log and of the server's memory is limited; a
//! lease never expires early. TLS, the v2 API and changes of the membership are out of scope.

#![forbid(unsafe_code)]

mod auth;
mod bbolt;
mod connection;
mod election;
mod gateway;
mod grpc;
mod lease;
mod limits;
mod maintenance;
mod method;
mod server;
mod snapshot;
mod watch;
mod write;

pub use server::{Config, Server};

type Result<T> = std::result::Result<T, trireme_state::etcd::Error>;
/// The encoded messages of a streaming request or response.
type Messages = futures_util::stream::LocalBoxStream<'static, Result<bytes::Bytes>>;

fn locked<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner)
}
