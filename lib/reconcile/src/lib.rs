//! The input and output types of a reconciler, shared by the built-in controllers, the scheduler and the mesh control
//! plane.
//!
//! **Input** of a reconciler: a [`Change`] to the object with some [`ObjectKey`]. **Output:** a [`Plan`] of [`Intent`]s,
//! each with an [`Action`], its preconditions (UID and resource version), a reason and an event to record.
//!
//! The types are plain data: the crate performs no I/O and reads no clock. Watching objects and executing plans are out
//! of scope; `trireme-daemon` does both.

#![forbid(unsafe_code)]

mod change;
mod intent;
mod key;

pub use change::Change;
pub use intent::{
    Absent, Action, EventKind, EventRecord, Intent, Plan, Propagation, Regarding, Subresource,
};
pub use key::{NamespacedName, ObjectKey};
