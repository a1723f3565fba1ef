//! HTTP/1.1 and HTTP/2 clients and servers for single-threaded runtimes. The mesh proxy and the etcd API use them.
//!
//! The input is a connected byte [`Stream`]. A server passes each request to a handler and writes the handler's
//! [`Response`]. A client sends a request head with a [`Body`], and returns the response.
//!
//! Invariants:
//!
//! - A connection and its requests stay on one thread, and need no lock or channel.
//! - Every buffer has a size limit, defined as a named constant or option.
//! - Ambiguous message framing is rejected.
//!
//! Non-goals: sockets, TLS, connection pools and routing.
//!
//! The servers are compiled into the crates that call them, and the release profile has no link-time optimization.
//! Small functions that run for every request are therefore marked `#[inline]`.

mod body;
pub mod date;
mod deadline;
mod fast_hash;
mod graceful_shutdown;
pub mod h1;
pub mod h2;
mod interim;
mod poll_on_wake;
pub mod replay;
mod stream;

pub use body::{Body, Response, Timed};
pub use deadline::Deadline;
pub use fast_hash::{FastHashBuilder, FastHasher};
pub use graceful_shutdown::Drain;
pub use interim::{InterimResponse, InterimSender};
pub use poll_on_wake::PollOnWake;
pub use stream::{Io, Stream};
pub use trireme_http_types::Http2Options;
pub use trireme_http_types::head::RequestHead;
pub use trireme_http_types::headers::Headers;
