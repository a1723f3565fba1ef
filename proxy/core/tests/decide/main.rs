//! The decisions as a whole: golden tests of what a real Envoy 1.40 answered, properties under
//! random events, and what a decision costs.

mod access;
mod balance;
mod breaker;
mod chains;
mod driver;
mod envoy;
mod exchange;
mod format;
mod headers;
mod outlier;
mod planted;
mod properties;
mod ratelimit;
mod route;
mod span;
mod speed;
mod token;
mod world;
