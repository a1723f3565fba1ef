//! xDS support shared by the proxy and the control plane. This crate provides Envoy's protobuf types, helpers for
//! resource names and metadata, and the parser that converts xDS resources into the proxy's configuration.
//!
//! The parser's input is Envoy API v3 protobuf messages from Trireme's control plane, from istiod or from a test. Its
//! output is a part of a [`trireme_proxy_core::config`] snapshot, or an error. The error names the resource and the
//! field. If the resource's metadata identifies the Kubernetes object from which it was generated, the error names that
//! object too. The proxy sends the error text in its NACK.
//!
//! Invariants:
//!
//! - Equal messages encode to equal bytes, because [`pack`] sorts maps. A resource's version can therefore be a digest
//!   of its content that is identical on every server.
//! - An unsupported field that would change behaviour is rejected.
//! - Ignored fields are listed in [`parse::IGNORED`] with a reason.
//!
//! This crate does no I/O: the xDS server is in `server/xds`, and the client is in `proxy/runtime`. Each workload's
//! configuration is generated in `server/mesh`.

#![forbid(unsafe_code)]

mod canonical;
mod kind;
pub mod metadata;
pub mod node;
mod packing;
pub mod parse;

pub use kind::Kind;
pub use node::{NodeId, NodeType};
pub use packing::{UnpackError, encode, pack, type_url, unpack};
pub use trireme_envoy as pb;
