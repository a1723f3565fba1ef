//! The transport of Kubernetes REST API clients: the CLI, the simulator, the Jepsen tests and the benchmarks.
//!
//! **Input:** a stream, TLS settings and JSON bodies. **Output:** a request sender for one HTTP/1.1 or HTTP/2
//! connection, and buffered responses.
//!
//! **Invariants:** only the handshakes spawn a task, one that drives the connection (HTTP/2 also runs hyper's own
//! tasks). Nothing here reads a clock or uses randomness outside TLS, so the deterministic simulator can build requests
//! and read responses with this crate. An error status is a response, not an [`Error`].
//!
//! **Non-goals:** credentials, the choice of a server, timeouts and retries. Each client has its own policy for these.

#![forbid(unsafe_code)]

mod connection;
mod error;
mod request;
mod response;

pub use connection::{connect_tcp, handshake_http1, handshake_http2, http1_tls, http2_tls};
pub use error::Error;
pub use request::{json_body, json_request};
pub use response::{BufferedResponse, NO_LIMIT, read_body};
