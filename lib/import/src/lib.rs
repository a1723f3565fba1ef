//! Reads a Kubernetes cluster's objects from an etcd snapshot, and prepares them for another cluster.
//!
//! The *source* is the cluster that the objects come from, and the *target* is the cluster in which they are created.
//!
//! **Inputs:** a snapshot with the source's EncryptionConfiguration, or objects from its API. **Outputs:** for each
//! object, the reason to [skip](select) it, or its [`Stage`] and its [prepared](prepare) form.
//!
//! **Invariants:** reading a damaged snapshot ends with an error, after work that is proportional to the file's size.
//! No error contains an encryption key or a stored value.
//!
//! Out of scope: opening files, querying kine's SQLite database, and connecting to either cluster.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod add_ons;
mod allocations;
mod bbolt;
mod change;
mod comparison;
mod encryption;
mod error;
mod filter;
pub mod key_space;
mod lost_settings;
mod object;
mod preparation;
mod selection;
mod skip_reason;
mod snapshot;
mod stage;
mod stored;

pub use allocations::release_allocations;
pub use change::Change;
pub use comparison::{Comparison, compare, is_target_default};
pub use encryption::Keys;
pub use error::{ConfigurationError, Damage, DecodeError, Error, ForeignFile};
pub use filter::{Filter, InvalidPattern, Pattern};
pub use lost_settings::lost_settings;
pub use object::{built_in_kind, controller_uid, group, has_finished, is_held};
pub use preparation::{HELD_KINDS, prepare};
pub use selection::select;
pub use skip_reason::{SkipReason, skip_reason};
pub use snapshot::{DATABASE_ALIGNMENT_BYTES, State, read_snapshot};
pub use stage::Stage;
pub use stored::decode;

#[cfg(test)]
mod tests;
