//! Reads a Kubernetes cluster's objects from an etcd snapshot, and prepares objects for creation in another cluster.
//!
//! **Inputs:** a snapshot with the source's EncryptionConfiguration, or objects from its API. **Outputs:** for each
//! object, the reason to [skip](skip_reason) it, or its [`Stage`] and its [prepared](prepare) form.
//!
//! **Invariants:** reading a damaged snapshot ends with an error, after work that is proportional to the file's size.
//! No error contains a key or a value.
//!
//! Out of scope: opening files, and talking to either cluster.

#![forbid(unsafe_code)]

mod bbolt;
mod encryption;
mod preparation;
mod selection;
mod snapshot;
mod stored;

pub use encryption::Keys;
pub use preparation::{Stage, prepare, release_allocations};
pub use selection::skip_reason;
pub use snapshot::read_snapshot;
pub use stored::decode;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("this is not an etcd snapshot{0}")]
    Foreign(&'static str),
    #[error("the snapshot is truncated or damaged: {0}")]
    Damaged(&'static str),
    #[error("the snapshot has no keys under /registry/, so it is not from a Kubernetes cluster")]
    NotKubernetes,
    #[error("the objects exceed the limit of {0} MiB")]
    TooLarge(usize),
    #[error("invalid EncryptionConfiguration: {0}")]
    Configuration(String),
    #[error(
        "encrypted with key {0:?}; pass the source's EncryptionConfiguration with --encryption-config"
    )]
    MissingKey(String),
    #[error("key {0:?} of the EncryptionConfiguration does not decrypt it")]
    WrongKey(String),
    #[error("encrypted by a KMS plugin; import from the running cluster with --kubeconfig")]
    Kms,
    #[error("failed to decode it: {0}")]
    Undecodable(String),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// Returns the API group of an object.
pub fn group(object: &serde_json::Value) -> &str {
    trireme_model::meta::api_version(object)
        .split_once('/')
        .map_or("", |it| it.0)
}

#[cfg(test)]
mod tests;
