//! Istio's kinds, its options and the Gateway API's kinds as types: what the control plane of the mesh reads.
//!
//! Field names, defaults and meanings are those of Istio 1.2x's API, whatever version (v1, v1beta1, v1alpha3) an object
//! was written in: all three are one form. What users of older releases write is brought to today's by [`normalize`]
//! before anything else looks at it, so these types know only today's spelling.
//!
//! Absent scalars are zero or empty as in proto3; where Istio tells absence from zero, the field is an `Option`.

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

/// API group of those that say where requests go.
pub const GROUP: &str = "networking.istio.io";

/// Every API group of the mesh.
pub const GROUPS: [&str; 6] = [
    GROUP,
    SECURITY_GROUP,
    TELEMETRY_GROUP,
    v1alpha1_security::AUTHENTICATION_GROUP,
    v1alpha1_security::RBAC_GROUP,
    gateway_api::GROUP,
];
