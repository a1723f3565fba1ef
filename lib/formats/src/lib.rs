//! String formats of the Kubernetes API: quantities, names, durations, timestamps, URIs and the OpenAPI `format` keyword.
//!
//! Object validation (`trireme-rules`) and the Kubernetes CEL libraries (`trireme-cel`) must accept the same strings, so
//! both use this crate.
//!
//! Inputs: strings from API objects and from CEL expressions. Outputs: parsed values, or errors with the message text of
//! Kubernetes or of the Go standard library.
//!
//! Invariants: every function is deterministic and does no I/O. Time zones come from the bundled IANA database, not from
//! the host, so all servers agree on them.
//!
//! Non-goals: API objects, field paths and schemas, which belong to `trireme-model`.

#![forbid(unsafe_code)]

pub mod duration;
pub mod name;
pub mod quantity;
pub mod schema;
pub mod time;
pub mod uri;
