//! Reads a Kubernetes cluster's objects from an etcd snapshot, and prepares objects for creation in another cluster.
//!
//! The *source* is the cluster that the objects come from, and the *target* is the cluster in which they are created.
//!
//! **Inputs:** a snapshot with the source's EncryptionConfiguration, or objects from its API. **Outputs:** for each
//! object, the reason to [skip](skip_reason) it, or its [`Stage`] and its [prepared](prepare) form.
//!
//! **Invariants:** reading a damaged snapshot ends with an error, after work that is proportional to the file's size.
//! No error contains an encryption key or a stored value.
//!
//! Out of scope: opening files, and connecting to either cluster.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod allocations;
mod bbolt;
mod encryption;
mod error;
mod object;
mod preparation;
mod selection;
mod snapshot;
mod stage;
mod stored;

pub use allocations::release_allocations;
pub use encryption::Keys;
pub use error::{ConfigurationError, Damage, DecodeError, Error, ForeignFile};
pub use object::group;
pub use preparation::{Change, prepare};
pub use selection::{SkipReason, skip_reason};
pub use snapshot::read_snapshot;
pub use stage::Stage;
pub use stored::decode;

#[cfg(test)]
mod tests;
