//! Credentials and keys: CAs, certificates, join tokens, revocation, and encryption at rest.

pub(crate) mod access;
pub(crate) mod bootstrap;
pub(crate) mod credentials;
pub(crate) mod initial_token;
pub(crate) mod kubeconfig;
pub(crate) mod renewal;
pub mod secrets;
pub(crate) mod server_certificates;
pub mod service_account_keys;
pub mod token;
