//! HTTP/2 (RFC 9113) client and server. A connection and its streams are a single value owned by one thread. A stream
//! needs no task, channel or lock of its own. The limits that protect against frame floods are defined in the
//! `connection` module.
//!
//! Backpressure comes only from each stream's own flow-control window. The connection-level window is replenished as
//! soon as DATA arrives, even if the data has not been read. Stalled streams therefore never block other streams. A
//! connection buffers at most one stream window of data for each concurrent stream.
//!
//! Server push is deliberately not implemented. Neither are stream priorities, which RFC 9113 deprecates.

pub mod client;
mod connection;
mod flow;
mod frame;
pub mod hpack;
mod message;
pub mod server;
mod stream;
#[doc(hidden)]
pub mod test_decoder;
mod write_coalescing;

use std::time::Duration;

pub use client::{Driver, Sender, connect};
pub use connection::{ConnectionError, Options};
pub use frame::Reason;
pub use message::{Limits, Request};
pub use stream::{Incoming, Lost};

/// Maximum number of concurrent streams that a client may open on one connection. For comparison, Envoy's edge proxy
/// guide recommends a limit of 100. With a limit of 2^31−1, Envoy was vulnerable to the HTTP/2 Rapid Reset attack.
pub const MAX_CONCURRENT_STREAMS: u32 = 1024;
/// The default stream window, which is the most that the proxy buffers for a stream whose reader is stalled.
pub const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// The default HTTP/2 flow-control window of a connection. The window is replenished as soon as data arrives, so it
/// limits only the data in flight on the network and not the data that the proxy buffers.
pub const CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;
/// Timeout for a PING acknowledgement when the configuration only specifies the keepalive interval.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
