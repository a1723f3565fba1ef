//! Integration tests of the proxy core: golden tests recorded from Envoy 1.40, property tests with random events, and
//! performance checks.

mod balance;
mod circuit_breaker;
mod driver;
mod envoy;
mod exchange;
mod fixtures;
mod format;
mod grpc_web;
mod headers;
mod jwt;
mod matchers;
mod outlier_detection;
mod planted;
mod properties;
mod ratelimit;
mod rbac;
mod route;
mod span;
mod speed;
