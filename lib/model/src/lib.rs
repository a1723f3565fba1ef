//! The objects of the cluster: what they are, what is allowed in them, and how they change.
//!
//! In: JSON values (and the bytes they came as). Out: the same values checked, defaulted, validated,
//! patched, converted or printed, or a [`status::Status`] in Kubernetes' own words saying why not.
//!
//! One table of kinds ([`kinds`]) drives everything else: discovery, OpenAPI, schema checks, storage keys,
//! protobuf decoding and printing. A kind is a file there, with its row and its rules; what several kinds share is in
//! `defaults/` and `validate/`.
//!
//! Invariants: every function here is pure (no clock, no randomness: `now` and `uid` are passed in), total on
//! any input, and deterministic: maps are sorted, so equal objects have equal bytes on every server.
//!
//! Deliberately absent: storage, HTTP, admission that needs other objects (service accounts), and
//! allocation of addresses: those live in `server/`.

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
pub mod cron;
pub mod defaults;
pub mod discovery;
pub mod dra;
pub mod flowcontrol;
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
