//! End-to-end tests: stock clients against clusters of real processes in real namespaces.
//!
//! Here are the parts that the tests in `tests/e2e/tests/` are made of: a cluster started by the product's
//! own `trireme up`, stock kubectls, a real registry. Everything a test starts ends with the value that
//! owns it, also when the test fails.

#![forbid(unsafe_code)]

pub mod certificate;
pub mod cluster;
pub mod external_host;
pub mod http;
pub mod isolation;
pub mod kubectl;
pub mod machine;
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
pub use registry::Registry;
pub use rest::Rest;
pub use wait::eventually;
