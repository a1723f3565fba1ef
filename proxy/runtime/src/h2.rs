//! HTTP/2 (RFC 9113) client and server. A connection and its streams are a single value owned by one thread, with no
//! task, channel or lock per stream. Flood limits are defined in `connection`.
//!
//! Flow control: only a stream's own window applies backpressure. The connection window is replenished when DATA
//! arrives, not when it is read, so stalled streams never block the others. A connection therefore buffers at most one
//! stream window for each concurrent stream.
//!
//! Server push and priorities (deprecated by RFC 9113) are deliberately not implemented.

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
/// The default connection window. It limits the data in flight on the network, not the data that is buffered.
pub const CONNECTION_WINDOW_BYTES: u32 = 1024 * 1024;
/// Timeout for a PING acknowledgement when the configuration only specifies the keepalive interval.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
