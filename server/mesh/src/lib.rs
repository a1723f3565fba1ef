//! Istio's and Kubernetes' objects to proxy configuration, as a pure function of a view.
//!
//! **In:** changes of objects ([`Mesh::update`]), as watches deliver them, and a [`Workload`] that asks. **Out:** xDS
//! resources ([`Mesh::generate`]) in the names and shapes of Istio 1.2x, each with a version that is a digest of its
//! bytes, and of each change the names of what it makes stale ([`Invalidation`]), so that whoever streams them sends no more
//! than that.
//!
//! Kept here:
//! - the same objects give the same bytes, on every server and however often they changed in between;
//! - an endpoint's change costs what its service's endpoints cost, however many services there are;
//! - no resource names a cluster that is not there, unless an object does;
//! - what a proxy would refuse is left out or closed, and holds up nothing beside it;
//! - where host ownership is enforced, no namespace's objects receive the traffic for another namespace's hosts;
//! - every route, cluster and virtual host that an object caused names it in its metadata.
//!
//! Not here, on purpose: streams, subscriptions and acknowledgements (server/xds), reading configuration back (xds),
//! what a proxy does with it (proxy/core), making certificates, fetching keys.

#![forbid(unsafe_code)]

mod access_log;
mod app_unreachable;
mod assignment;
mod authentication;
mod authorization;
mod claims;
mod cluster;
pub mod conditions;
mod endpoint;
pub mod explain;
mod filters;
mod gateway;
mod grpc;
mod host;
mod inbound_port;
mod invalidation;
mod ip_family;
pub mod jwks;
mod listener;
mod locality;
mod mesh;
pub mod mtls;
mod ownership;
mod proto;
mod protocol;
mod provider;
mod resource;
mod route;
mod routing;
mod rules;
mod scope;
mod scope_cache;
pub mod secret;
mod service;
mod telemetry;
mod validate;
mod view;
mod workload;

use trireme_model::istio::mesh_config;

pub use invalidation::{Affected, Invalidation, Types};
pub use locality::Locality;
pub use mesh::Mesh;
pub use mesh_config::MeshConfig;
pub use resource::{Resource, Subscription};
pub use scope::Scope;
pub use scope_cache::ScopeVersion;
pub use trireme_controllers::{Change, ObjectKey};
pub use trireme_xds::Kind;
pub use view::{
    CA_IN_USE_ANNOTATION, MeshError, PLUG_IN_CA_SECRET, SELF_SIGNED_CA_SECRET, SigningCa, View,
};
pub use workload::{Role, Workload};

/// How metadata names an object of Istio's networking group.
pub(crate) fn reference(kind: &str, key: &ObjectKey) -> String {
    let group = trireme_model::istio::GROUP;
    trireme_xds::metadata::object_reference(group, "v1", kind, &key.namespace, &key.name)
}
