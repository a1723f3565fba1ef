//! HTTP request heads, header lists and HTTP/2 options as plain values.
//!
//! The codec (`trireme-http-codec`) produces these types from bytes, and the proxy's routing logic
//! (`trireme-proxy-core`) inspects and modifies them. They are a separate crate so that the routing logic does not
//! depend on an async runtime.
//!
//! Invariant: headers keep the order in which they were added.
//!
//! Non-goals: parsing, encoding, bodies and I/O.

#![forbid(unsafe_code)]

pub mod head;
pub mod headers;
mod http2_options;

pub use http2_options::Http2Options;
