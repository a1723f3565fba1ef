//! Differential tests of the Trireme proxy against Envoy. Both proxies get the same xDS configuration and the same
//! requests. The tests compare their statuses, bodies, headers, response flags, counters, load distributions and
//! timings.
//!
//! A [`case`] consists of a configuration in Envoy's JSON format and a script that sends requests. The [`proxy`] module
//! starts an unmodified Envoy and the Trireme proxy. Each proxy subscribes to its own in-process ADS server and listens
//! on its own loopback addresses. The [`upstream`] module provides test servers that respond as each request instructs
//! them to, and that record what they receive.
//!
//! Cases run in parallel. The [`differences`] module lists the deliberate differences from Envoy and their reasons.

#![forbid(unsafe_code)]

pub mod case;
pub mod cases;
pub mod client;
pub mod config;
pub mod differences;
pub mod issuer;
pub mod loopback;
pub mod proxy;
pub mod statistics;
pub mod tls;
pub mod transcode;
pub mod upstream;

pub use case::{Case, Observation};
pub use loopback::CaseScope;
