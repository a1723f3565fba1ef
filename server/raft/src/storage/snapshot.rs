//! Raft snapshots, and the record of the applied state from which their metadata is read.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::protocol::codec::decode;
use crate::protocol::entry::{LogId, SnapshotMeta, StoredMembership, Types};
use crate::storage::engine::Checkpoint;

/// The key of the [`AppliedState`] in the `Meta` column family.
pub const APPLIED: &[u8] = b"applied";

/// A Raft snapshot is a storage checkpoint, either created locally or received from the leader.
pub type SnapshotData = Arc<dyn Checkpoint>;

pub type Snapshot = openraft::alias::SnapshotOf<Types, SnapshotData>;

/// The last applied log ID and membership. They are written atomically with the effects of the entries.
pub type AppliedState = (Option<LogId>, StoredMembership);

/// Decodes the stored [`AppliedState`]. A store without that record has applied nothing.
pub fn applied_state(bytes: Option<Bytes>) -> io::Result<AppliedState> {
    Ok(bytes
        .map(|bytes| decode(&bytes))
        .transpose()?
        .unwrap_or_default())
}

/// Wraps a storage checkpoint as an openraft snapshot. The snapshot's last log ID and membership are read from the
/// checkpoint itself.
pub fn snapshot(checkpoint: Arc<dyn Checkpoint>) -> io::Result<Snapshot> {
    let (last_log_id, last_membership) = applied_state(checkpoint.meta(APPLIED)?)?;
    let meta = SnapshotMeta {
        last_log_id,
        last_membership,
    };
    Ok(Snapshot {
        meta,
        snapshot: checkpoint,
    })
}
