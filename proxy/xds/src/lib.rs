//! xDS support shared by the proxy and the control plane: Envoy's types, resource names and metadata, and parsing into
//! the proxy's configuration.
//!
//! Input: Envoy API v3 protobuf messages from Trireme's control plane, istiod or a test. Output: parts of a
//! [`trireme_proxy_core::config`] snapshot, or an error. The error names the resource and the field. It also names the
//! Kubernetes object from which the resource was generated, if the metadata identifies that object. The proxy sends the
//! error text in its NACK.
//!
//! Invariants: equal messages encode to equal bytes ([`pack`] sorts maps), so versions can be content digests that are
//! identical on every server. An unsupported field that would change behaviour is rejected. Ignored fields are listed
//! in [`parse::IGNORED`] with a reason.
//!
//! Out of scope: streams and sockets (`server/xds` is the server, and `proxy/runtime` is the client), and generating
//! each workload's configuration (`server/mesh`).

#![forbid(unsafe_code)]

mod canonical;
mod kind;
pub mod metadata;
pub mod node;
mod packing;
pub mod parse;
pub mod report;

pub use kind::Kind;
pub use node::{NodeId, NodeType};
pub use packing::{UnpackError, encode, pack, type_url, unpack};
pub use trireme_envoy as pb;
