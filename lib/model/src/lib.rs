//! The Kubernetes API object model: types, defaulting, validation, patching, conversion and printing.
//!
//! Functions take JSON values or their encoded bytes, and return the processed values. On failure they return a
//! [`status::Status`] with the same error text as Kubernetes.
//!
//! A single registry of kinds ([`kinds`]) drives discovery, OpenAPI, schema checks, storage keys, protobuf decoding and
//! printing. Each kind has a file in that module with its registry entry and its rules. Logic shared between kinds is
//! in `defaults/` and `validate/`.
//!
//! Every function is pure and deterministic, and handles any input. No function reads a clock or uses randomness: `now`
//! and `uid` are parameters. Maps are sorted, so equal objects encode to the same bytes on every server.
//!
//! Storage, HTTP and IP address allocation are in `server/`. So is any admission that depends on other objects, such as
//! service accounts.

#![forbid(unsafe_code)]

pub mod admission;
pub mod aggregation;
pub mod ambient;
pub mod apply;
pub mod audit;
pub mod authentication;
pub mod bootstrap;
pub mod certificates;
pub mod cidr;
pub mod complexity;
pub mod components;
pub mod cron;
pub mod daemon;
pub mod defaults;
pub mod discovery;
pub mod dra;
pub mod flowcontrol;
pub mod heartbeat;
pub mod indexes;
pub mod ingress;
pub mod istio;
pub mod kinds;
pub mod limit_range;
pub mod meta;
pub mod metallb;
pub mod mirror_pod;
pub mod openapi;
pub mod patch;
pub mod pod_network;
pub mod protobuf;
pub mod quota;
pub mod resize;
pub mod scheduler;
pub mod schema;
pub mod selector;
pub mod service_targets;
pub mod status;
pub mod strategy;
pub mod table;
pub mod typed;
pub mod validate;
pub mod volumes;

use trireme_re2 as pattern;

pub use serde_json::Value;
pub use trireme_formats::quantity;
