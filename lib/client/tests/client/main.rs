//! Integration tests of the client against failing servers: unreachable, leaderless, or crashing before or after
//! executing a request.
//!
//! The fake servers use real gRPC and TLS over in-memory connections that a test can close.

mod calls;
mod flow_control;
mod informer;
mod joining;
mod long_poll;
mod members;
mod support;
