//! The xDS server: streams configuration over ADS, in both the state-of-the-world and delta variants.
//!
//! The server takes its configuration from a [`Source`], which provides a [`View`] of the resources for each connected
//! proxy. It answers the discovery requests on a proxy's stream with responses that contain only what changed. A
//! [`Registry`] records what each proxy has ACKed or NACKed.
//!
//! Invariants:
//! - A stream has at most one unacknowledged response per resource type. Changes that occur while a response is
//!   unacknowledged are coalesced into one later response. A slow client therefore has only a few responses
//!   outstanding, regardless of the rate of change.
//! - Updates are ordered make-before-break: clusters, then endpoints, listeners and routes. A cluster is removed only
//!   after the client has acknowledged listeners and routes that do not use the cluster.
//! - Versions are content digests and are identical on all servers, so a client that reconnects to another server
//!   receives only what differs.
//!
//! [`session`] implements the protocol without I/O, and [`service`] implements the gRPC I/O. `server/mesh` generates
//! each workload's configuration.

#![forbid(unsafe_code)]

mod clock_steps;
pub mod mesh;
pub mod registry;
pub mod service;
pub mod session;
pub mod source;
mod subscription;

pub use mesh::MeshSource;
pub use registry::{KindState, KindStatus, Registry, WorkloadStatus};
pub use service::{Admit, Ads};
pub use source::{
    ChangeLog, Resource, Resources, Source, SourceError, StaticSource, View, Workload,
};
