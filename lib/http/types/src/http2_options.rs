//! HTTP/2 protocol options, as in Envoy's `Http2ProtocolOptions`.

use std::time::Duration;

/// HTTP/2 protocol options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Http2Options {
    /// Maximum number of concurrent streams per connection. `None` is Envoy's default (1,024).
    pub max_concurrent_streams: Option<u32>,
    /// Initial flow control window of a stream. `None` is Envoy's default (16 MiB).
    pub initial_stream_window: Option<u32>,
    /// Initial flow control window of a connection. `None` is Envoy's default (24 MiB).
    pub initial_connection_window: Option<u32>,
    /// Whether extended CONNECT (with `:protocol`) is accepted.
    pub allow_connect: bool,
    /// Idle time after which a keepalive PING is sent.
    pub keepalive_interval: Option<Duration>,
    /// Timeout for the PING acknowledgement.
    pub keepalive_timeout: Option<Duration>,
}
