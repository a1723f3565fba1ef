//! The node's streaming server for `kubectl exec`, `attach` and `port-forward`, and for the API's `proxy` subresources.
//!
//! The input is an HTTP upgrade request and a backend that starts a process or opens a connection. The output is the
//! upgrade response and a session that runs until the process exits or the client disconnects.
//!
//! Supported protocols:
//! - WebSocket with `v5.channel.k8s.io`, `v4.channel.k8s.io`, the base64 variants, and the unnamed first version.
//! - SPDY/3.1 with `channel.k8s.io` through `v4.channel.k8s.io`.
//! - Port forwarding over SPDY, over SPDY tunneled in a WebSocket, and over WebSocket channels.
//!
//! Invariants:
//! - Every session is owned by a [`Sessions`], which can cancel and await it.
//! - All buffers are bounded, so a slow reader applies backpressure to its writer.
//! - When a client disconnects, the process's handles are dropped, which notifies the backend.
//!
//! Out of scope: authorization (the API server), containers (the runtime), and logs over plain HTTP.

#![forbid(unsafe_code)]

mod backend;
mod exec;
mod liveness;
mod outgoing;
mod output;
mod port_forward;
mod sessions;
mod spdy;
mod status;
mod tunnel;
mod upgrade;
mod websocket;
#[doc(hidden)]
pub mod wire;

pub use backend::{
    BackendError, ExecBackend, NoStreams, PortForwardBackend, Process, Reader, StreamOptions,
    TerminalSize, Writer,
};
pub use exec::serve_exec;
pub use output::serve_output;
pub use port_forward::{PortForwardOptions, serve_port_forward};
pub use sessions::Sessions;
pub use tunnel::serve_tunnel;

/// The body of the HTTP responses to streaming requests. It is empty for a successful protocol upgrade, and holds a
/// short error message otherwise.
pub type Body = http_body_util::Full<bytes::Bytes>;
