//! The mesh control plane: translates Istio and Kubernetes objects into xDS configuration, as a pure function of a view
//! of the cluster.
//!
//! **Input:** object changes from watches ([`Mesh::update`]) and the requesting [`Workload`]. **Output:** xDS resources
//! ([`Mesh::generate`]) with the names and structure of Istio 1.2x, each versioned by a digest of its bytes. Each
//! change also yields the set of resources that it invalidates ([`Invalidation`]), so that the xDS server pushes only
//! those resources.
//!
//! Invariants:
//! - The same objects produce the same bytes on every server, regardless of the history of changes.
//! - The cost of an endpoint change depends on the number of endpoints of the changed service, not on the number of
//!   services.
//! - A generated resource refers to a missing cluster only if the user's object refers to a missing destination.
//! - Configuration that a proxy would reject is omitted or made to fail closed, and does not block other configuration.
//! - If host ownership is enforced, no namespace's objects receive traffic for another namespace's hosts.
//! - Every route, cluster and virtual host names its source object in its metadata.
//!
//! Out of scope: streams, subscriptions and ACKs (`server/xds`), parsing configuration (`proxy/xds`), proxy behaviour
//! (`proxy/core`), issuing certificates and fetching JWKS.

#![forbid(unsafe_code)]

mod access_log;
mod app_unreachable;
mod assignment;
mod authentication;
mod authorization;
mod claims;
mod cluster;
mod cluster_name;
pub mod conditions;
mod dns_capture;
mod dual_stack;
mod endpoint;
pub mod explain;
mod filters;
mod gateway;
mod gateway_name;
mod gateway_xds;
mod grpc;
mod host;
mod inbound_port;
mod invalidation;
mod ip_family;
pub mod jwks;
mod listener;
mod listener_class;
mod locality;
mod mesh;
pub mod mtls;
mod ownership;
pub mod policy_gap;
mod policy_target;
mod proto;
mod protocol;
mod provider;
mod resource;
mod route;
mod routing;
mod rules;
mod scope;
mod scope_builder;
mod scope_cache;
pub mod secret;
mod server_tls;
mod service;
mod telemetry;
mod transport_socket;
mod validate;
mod validation_cache;
mod view;
mod waypoint;
mod waypoint_label;
mod workload;
mod workload_port;

use trireme_model::istio::mesh_config;

pub use invalidation::{Affected, Invalidation, ScopeVersion, Types};
pub use locality::Locality;
pub use mesh::Mesh;
pub use mesh_config::MeshConfig;
pub use resource::{Resource, Subscription};
pub use scope::Scope;
pub use trireme_proxy_xds::Kind;
pub use trireme_reconcile::{Change, ObjectKey};
pub use view::{
    CA_IN_USE_ANNOTATION, MeshError, PLUG_IN_CA_SECRET, SELF_SIGNED_CA_SECRET, SigningCa, View,
};
pub use workload::{Role, Workload};

/// Returns the API path of an object in Istio's networking API group. Generated xDS resources record this path in their
/// metadata to identify the object that they came from.
pub(crate) fn reference(kind: &str, key: &ObjectKey) -> String {
    let group = trireme_model::istio::GROUP;
    trireme_proxy_xds::metadata::object_reference(group, "v1", kind, &key.namespace, &key.name)
}
