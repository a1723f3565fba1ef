//! The replicated MVCC key-value state machine, as pure functions.
//!
//! The apply function takes a committed [`Command`] and a [`View`] of the state before that command. It returns a
//! [`Reply`], the watch [`Event`]s, and the [`Mutation`]s to write to the store. [`range()`] and [`events()`] read a
//! view at a revision.
//!
//! This crate maintains two of the project's numbered invariants. Invariant I2: applying a command always has a defined
//! result, is deterministic, and reads no clock. The MVCC part of invariant I3: the state at a revision never changes
//! once read, until it is compacted. Any error means that the store is unreadable or malformed, and the caller must
//! stop applying the log.
//!
//! [`layout`] describes the storage layout, and why listing the latest state does not need to read old versions.
//! [`cluster_version`] describes how servers of two releases apply the same log. This crate does not deal with disks,
//! threads, sockets, time or Raft.

#![forbid(unsafe_code)]

mod apply;
pub mod cluster_version;
mod codec;
mod command;
mod compaction;
mod digest;
pub mod etcd;
mod history;
pub mod layout;
mod mvcc;
mod range;
mod revision_bump;
mod view;

pub use apply::{Applied, MAX_KEY_BYTES, MAX_TXN_OPERATIONS, Step, Transition, apply};
pub use cluster_version::{
    CREDENTIALS_CLUSTER_VERSION, ClusterVersion, FIRST_CLUSTER_VERSION, MAX_CLUSTER_VERSION,
    WITNESS_CLUSTER_VERSION,
};
pub use codec::CodecError;
pub use command::{
    Command, Compare, Event, EventKind, KeyValue, Operation, OperationResult, RangeError,
    RangeReply, RangeRequest, Reply, Revision, Txn, TxnReply,
};
pub use compaction::{COMPACT_REVISIONS, SWEEP_REVISIONS};
pub use digest::digest;
pub use history::{EventPage, RevisionEvents, events, in_range};
pub use layout::Meta;
pub use range::range;
pub use revision_bump::bump_revision;
pub use view::{MemoryView, Mutation, Overlay, Pairs, StateError, View};

/// Reads the store metadata, including the current and the compacted revision.
pub fn meta(view: &dyn View) -> Result<Meta, StateError> {
    Meta::read(view)
}
