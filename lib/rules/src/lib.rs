//! The rules that the API server applies to objects: defaulting, validation, patches, server-side apply, admission
//! policies, protobuf encoding, tables and OpenAPI.
//!
//! Functions take the kinds and JSON objects of `trireme-model`, and return the processed values. On failure they
//! return a [`Status`](trireme_model::status::Status) with the same error text as Kubernetes.
//!
//! Each kind has a file in [`kinds`] with its own rules. Modules such as [`defaults`], [`validate`], [`strategy`] and
//! [`table`] apply the rules of any kind. Logic that several kinds share is in `defaulting/`, `checks/` and
//! [`printing`].
//!
//! Every function is pure and deterministic, and handles any input. No function reads a clock or uses randomness: `now`
//! and `uid` are parameters.
//!
//! Non-goals: storage, HTTP and IP address allocation, which are in `server/`. So is any admission that depends on
//! other objects, such as service accounts.

#![forbid(unsafe_code)]

pub mod admission;
pub mod aggregation;
pub mod apply;
pub mod audit;
pub mod authentication;
mod checks;
pub mod config_file;
mod defaulting;
pub mod defaults;
pub mod discovery;
pub mod expression_cost;
pub mod kinds;
pub mod limit_range;
pub mod mesh_fields;
pub mod metallb;
pub mod openapi;
pub mod patch;
mod policy_expression;
pub mod printing;
pub mod protobuf;
pub mod qos;
pub mod resize;
pub mod schema;
pub mod strategy;
pub mod table;
pub mod validate;

use trireme_model::object_rules::ObjectRules;

/// This crate's rules, for the components that do not depend on it.
pub const OBJECT_RULES: ObjectRules = ObjectRules {
    check_schema: schema::check_parsed,
    apply_defaults: defaults::apply,
    prepare_create: strategy::prepare_create,
    prepare_update: strategy::prepare_update,
    validate_create: validate::create,
};
