//! The Kubernetes API object model that every component shares: kinds, typed objects, metadata, selectors and errors.
//!
//! Functions take JSON values or their encoded bytes, and return the processed values. On failure they return a
//! [`status::Status`] with the same error text as Kubernetes. A single registry of kinds ([`kinds`]) drives discovery,
//! OpenAPI, schema checks, storage keys, protobuf decoding and printing.
//!
//! Every function is pure and deterministic, and handles any input. No function reads a clock or uses randomness. Maps
//! are sorted, so equal objects encode to the same bytes on every server.
//!
//! Non-goals: defaulting, validating, patching and printing objects, which belong to `trireme-rules`. Nearly every
//! crate waits for this one to compile, so code that only the API server needs does not belong here.

#![forbid(unsafe_code)]

pub mod aggregation;
pub mod ambient;
pub mod bootstrap;
pub mod certificates;
pub mod cidr;
pub mod cluster_dns;
pub mod complexity;
pub mod components;
pub mod cron;
pub mod daemon;
pub mod dra;
pub mod flowcontrol;
pub mod heartbeat;
pub mod import_hold;
pub mod indexes;
pub mod ingress;
pub mod istio;
pub mod json;
pub mod kinds;
pub mod local_path_provisioner;
pub mod manifest;
pub mod meta;
pub mod metallb;
pub mod mirror_pod;
pub mod object_rules;
pub mod patch;
pub mod pod_network;
pub mod pod_parts;
pub mod quota;
pub mod resize;
pub mod scale;
pub mod scheduler;
pub mod schema;
pub mod selector;
pub mod service_targets;
pub mod status;
pub mod typed;
pub mod validate;
pub mod volumes;

pub use serde_json::Value;
pub use trireme_formats::quantity;
