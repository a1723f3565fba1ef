//! Typed representations of Istio resources, the mesh configuration and Gateway API resources, as read by the mesh
//! control plane.
//!
//! Field names, defaults and meanings follow the Istio 1.2x API. The versions v1, v1beta1 and v1alpha3 share one
//! schema. [`normalize`] first converts fields of older Istio releases, so these types contain only the current fields.
//!
//! As in proto3, absent scalars are zero or empty. A field is an `Option` where Istio distinguishes absence from zero.

#[macro_use]
mod message;
mod claim;
mod destination_rule;
mod envoy_filter;
pub mod expression;
mod gateway;
pub mod gateway_api;
mod grpc_status;
pub mod host_ownership;
mod legacy;
pub mod mesh_config;
mod object;
pub mod proxy_config;
mod security;
mod selection;
mod service_entry;
mod sidecar;
mod telemetry;
mod traffic_policy;
pub mod v1alpha1_security;
mod virtual_service;

pub use claim::{claim_of_condition, claim_of_header};
pub use destination_rule::*;
pub use envoy_filter::*;
pub use gateway::*;
pub use grpc_status::grpc_status;
pub use legacy::normalize;
pub use object::*;
pub use security::*;
pub use selection::*;
pub use service_entry::*;
pub use sidecar::*;
pub use telemetry::*;
pub use traffic_policy::*;
pub use trireme_formats::duration::{Duration, DurationError};
pub use virtual_service::*;

/// The API group of Istio's traffic management resources.
pub const GROUP: &str = crate::kinds::istio::GROUP;

/// All API groups that configure the mesh.
pub const GROUPS: [&str; 6] = crate::kinds::istio::GROUPS;

/// Expands an entry of a VirtualService's `gateways` to `namespace/name`. The other forms are `name` and
/// `name.namespace.svc.cluster.local`.
pub fn qualify_gateway(gateway: &str, namespace: &str) -> String {
    match (
        gateway.split_once('/'),
        &gateway.split('.').collect::<Vec<_>>()[..],
    ) {
        (Some(_), _) | (_, ["mesh"]) => gateway.to_owned(),
        (_, [name, namespace, "svc", ..]) => format!("{namespace}/{name}"),
        _ => format!("{namespace}/{gateway}"),
    }
}
