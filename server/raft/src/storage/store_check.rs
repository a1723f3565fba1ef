//! Integrity check: verifies that a store is in a state that could result from normal operation or from a crash at any
//! point.
//!
//! Writes have a total order, and a crash preserves a prefix of them. In a valid store, a vote therefore precedes any
//! entries, the log has no gaps, and the state machine has applied every entry that was purged from the log.

use std::io;

use trireme_state::{ClusterVersion, StateError};

use crate::protocol::codec::{Codec, decode};
use crate::protocol::entry::{LogId, StoredMembership, Vote};
use crate::storage::engine::{Column, Engine};
use crate::storage::log::{END, PURGED, VOTE, key};
use crate::storage::snapshot::APPLIED;
use crate::types::damage::damaged;

/// The log positions and the cluster version of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreBounds {
    /// Index of the last log entry, even if it has since been purged.
    pub last: Option<u64>,
    /// Index of the last purged entry.
    pub purged: Option<u64>,
    pub applied: Option<u64>,
    pub cluster_version: ClusterVersion,
}

fn read_record<T: Codec>(engine: &dyn Engine, key: &'static [u8]) -> io::Result<Option<T>> {
    let found = engine.get(Column::Meta, key)?;
    let read = found.map(|bytes| decode::<T>(&bytes)).transpose();
    read.map_err(|error| {
        let name = String::from_utf8_lossy(key);
        damaged(format!("failed to decode the record {name:?}: {error}"))
    })
}

/// Checks the integrity of a store and returns its bounds. The error describes what is missing.
pub fn check_integrity(engine: &dyn Engine) -> io::Result<StoreBounds> {
    let vote: Option<Vote> = read_record(engine, VOTE)?;
    let purged: Option<LogId> = read_record(engine, PURGED)?;
    let applied: Option<(Option<LogId>, StoredMembership)> = read_record(engine, APPLIED)?;
    let applied = applied.and_then(|(log_id, _)| log_id).map(|id| id.index);
    let purged = purged.map(|id| id.index);

    let mut next = purged.map_or(0, |purged| purged + 1);
    let mut gap = None;
    engine.scan(Column::Log, &key(next), &END, &mut |key, _| {
        let Ok(index) = key.try_into().map(u64::from_be_bytes) else {
            return true;
        };
        // A gap is allowed if an installed snapshot covers the missing entries.
        if index > next && Some(index) > applied.map(|applied| applied + 1) {
            gap = Some(next);
            return false;
        }
        next = index + 1;
        true
    })?;
    if let Some(index) = gap {
        return Err(damaged(format!("log entry {index} is missing")));
    }
    let last = next.checked_sub(1);
    // A store that has log entries must also have a persisted vote. Entry 0 is an exception: it holds a new cluster's
    // initial membership, and is written before any vote.
    if vote.is_none() && last.max(applied) > Some(0) {
        return Err(damaged(
            "the Raft store has log entries but no persisted vote",
        ));
    }
    if applied < purged {
        return Err(damaged(format!(
            "the last applied log entry is {}, but the log is purged up to entry {}",
            applied.unwrap_or(0),
            purged.unwrap_or(0)
        )));
    }
    let mut meta = None;
    engine.with_state(&mut |view| meta = Some(trireme_state::meta(view)));
    let meta = meta.ok_or_else(|| {
        io::Error::other(
            "failed to read the Raft state machine: the storage engine returned no view of it",
        )
    })?;
    let cluster_version = meta
        .map_err(|error| match error {
            StateError::Corrupt { .. } => damaged(error),
            StateError::Storage(_) => io::Error::other(error),
        })?
        .cluster_version;
    Ok(StoreBounds {
        last,
        purged,
        applied,
        cluster_version,
    })
}
