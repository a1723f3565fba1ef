//! Differential tests of the proxy against Envoy. Both get the same xDS configuration and the same requests, and their
//! statuses, bodies, headers, response flags, counters, distributions and timings are compared.
//!
//! A [`case`] is a configuration in Envoy's JSON format plus a script of requests. [`proxy`] starts a stock Envoy and
//! the Trireme proxy, each subscribed to its own in-process ADS server and bound to its own loopback addresses.
//! [`upstream`] provides scripted servers that behave as each request specifies and record what they receive. Cases run
//! in parallel. Deliberate differences and their reasons are listed in [`differences`].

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
