//! The telemetry protocol between the mesh proxy and its control plane server.
//!
//! The proxy produces the messages in [`report`]. The dashboard receives them over gRPC, and returns their contents to
//! the CLI as JSON. A stream starts with the proxy's xDS `Node`, whose ID [`node`] parses.
//!
//! Invariant: field numbers and JSON names never change, because proxies and servers of different versions exchange
//! these messages.
//!
//! Non-goals: I/O, aggregation across proxies, and xDS resources.

#![forbid(unsafe_code)]

pub mod node;
pub mod report;
