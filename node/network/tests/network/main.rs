//! Integration tests of node networking, with real packets in real network namespaces. They need root.
//!
//! The tests share one process and run in parallel. Each creates its own namespaces ([`lab::Lab`]) and enters them on
//! separate threads. A test must not change process-wide state, such as environment variables or the process's UID.

mod dns;
mod dual_stack;
mod intercept;
mod ipv6;
mod lab;
mod pods;
mod policies;
mod services;
mod subnets;
