//! The decisions as a whole: golden tests of what a real Envoy 1.40 answered, properties under
//! random events, and what a decision costs.

mod balance;
mod circuit_breaker;
mod driver;
mod envoy;
mod exchange;
mod fixtures;
mod format;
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
