//! The messages of the Container Runtime Interface (CRI) that inspect pods, containers and images.
//!
//! Out of scope: the messages that create, change or remove them, and the gRPC services.

#![forbid(unsafe_code)]
#![allow(clippy::all)]

include!(concat!(env!("OUT_DIR"), "/runtime.v1.rs"));
