//! End-to-end tests that run unmodified clients against clusters of real processes in real Linux namespaces.
//!
//! This library provides the fixtures for the tests in `tests/e2e/tests/`. They include a cluster that `trireme up`
//! starts, a kubectl wrapper and an image registry. When a fixture is dropped, it stops everything that it started,
//! even if the test has failed.

#![forbid(unsafe_code)]

mod bridged_namespace;
pub mod certificate;
pub mod cluster;
pub mod drift;
pub mod external_host;
pub mod http;
pub mod isolation;
pub mod kubectl;
pub mod machine;
pub mod manual;
pub mod performance;
pub mod process;
pub mod registry;
pub mod release;
pub mod rest;
pub mod servers;
pub mod stream;
pub mod wait;

pub use cluster::Cluster;
pub use external_host::ExternalHost;
pub use kubectl::Kubectl;
pub use process::ChildGuard;
pub use registry::Registry;
pub use rest::Rest;
pub use trireme_testing::test_directory;
pub use wait::eventually;
