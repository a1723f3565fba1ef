//! Damage to a simulated store, and which of the RocksDB engine's checks detects it.
//!
//! The model has two kinds of file. A synced write is in the write-ahead log (WAL) until the next flush, and in a table
//! file afterwards. A scrub, a checkpoint and a snapshot install all flush, which makes a damaged WAL obsolete.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use rand::{Rng, RngExt};
use trireme_raft::damage::damaged;
use trireme_raft::engine::Column;
use trireme_state::layout::{Record, live_key};

use super::{Contents, Disk, Inner};

/// Probability that a write, or a read that prepares it, misses the cache and touches a damaged block that is in use.
const DAMAGED_READ_PROBABILITY: f64 = 0.05;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// A bit flips in a block that the server does not read. The block's checksum fails in a scrub or at startup.
    TableBitRot,
    /// A write lands on a block that is in use. The block's checksum fails in a read, in a scrub or at startup.
    MisdirectedWrite,
    /// Reading a block fails with `EIO` in a scrub or at startup.
    UnreadableSector,
    /// A bit flips in the next WAL record. The WAL verification finds the record at startup.
    WalBitRot,
    /// The WAL loses all synced writes from now on. The sync marker reveals the loss at startup.
    LostWrites,
    /// The WAL and the sync marker both lose all synced writes from now on, as when a disk ignores fsync. The store is
    /// valid after a restart, so only the leader's consistency check can find the loss.
    IgnoredSyncs,
}

impl Damage {
    fn error(self) -> io::Error {
        match self {
            Damage::TableBitRot | Damage::MisdirectedWrite => damaged("block checksum mismatch"),
            Damage::UnreadableSector => io::Error::from_raw_os_error(libc::EIO),
            Damage::WalBitRot => damaged("a WAL record is corrupt"),
            Damage::LostWrites | Damage::IgnoredSyncs => damaged("synced writes are missing"),
        }
    }
}

/// A damaged WAL. RocksDB's recovery stops at the damage, and so discards all later writes.
struct DamagedWal {
    damage: Damage,
    /// The contents of the store that precede the damage, and the number of batches in them.
    recoverable: Contents,
    synced: u64,
}

/// The damage and the pending I/O errors of one disk.
#[derive(Default)]
pub(super) struct Condition {
    table: Option<Damage>,
    wal: Option<DamagedWal>,
    /// The cause of the damage that a read by the running server has found.
    pub found: Option<String>,
    /// True if a value has changed although all checksums are valid.
    diverged: bool,
    /// True if the store has ever been in use with a changed value or without some of its synced writes.
    had_silent_damage: bool,
    fails_next_sync: bool,
    /// True from a failed sync until the store is reopened. RocksDB rejects all writes during that time.
    sync_failed: bool,
    /// Planted bugs: opening the store does not check the WAL, and a write is acknowledged without a sync.
    ignores_wal_damage: bool,
    pub skips_syncs: bool,
}

impl Condition {
    pub fn flush(&mut self) {
        self.wal = None;
    }

    /// Records that a snapshot has replaced the state machine's data.
    pub fn replace_state(&mut self) {
        self.flush();
        self.diverged = false;
    }

    pub fn verify_tables(&self) -> io::Result<()> {
        self.table.map_or(Ok(()), |damage| Err(damage.error()))
    }

    /// Returns true if the sync that has just ended has failed.
    pub fn sync_fails(&mut self) -> bool {
        self.sync_failed |= std::mem::take(&mut self.fails_next_sync);
        self.sync_failed
    }
}

impl Inner {
    /// Runs the checks with which the RocksDB engine opens a store, and then recovers the WAL. A store that fails a
    /// check stays unchanged.
    pub(super) fn recover(&mut self) -> io::Result<()> {
        let condition = &mut self.condition;
        condition.found = None;
        condition.sync_failed = false;
        condition.verify_tables()?;
        let wal = condition.wal.take();
        let Some(wal) = wal.filter(|wal| wal.synced < self.synced) else {
            return Ok(());
        };
        if wal.damage != Damage::IgnoredSyncs && !condition.ignores_wal_damage {
            let error = wal.damage.error();
            condition.wal = Some(wal);
            return Err(error);
        }
        condition.had_silent_damage = true;
        self.unsynced.clear();
        self.current = wal.recoverable.clone();
        self.durable = wal.recoverable;
        Ok(())
    }

    /// Fails if a sync has failed, or if the running server has read a damaged block.
    pub(super) fn check_writable(&mut self, random: &mut impl Rng) -> io::Result<()> {
        let condition = &mut self.condition;
        if condition.table == Some(Damage::MisdirectedWrite)
            && random.random_bool(DAMAGED_READ_PROBABILITY)
        {
            condition.found = Some("a read found a block checksum mismatch".into());
        }
        match &condition.found {
            Some(cause) => Err(damaged(cause)),
            None if condition.sync_failed => Err(sync_error()),
            None => Ok(()),
        }
    }
}

pub(super) fn sync_error() -> io::Error {
    io::Error::other("fsync failed: Input/output error")
}

impl Disk {
    pub fn damage(&self, damage: Damage) {
        let inner = &mut *self.inner();
        match damage {
            Damage::TableBitRot | Damage::MisdirectedWrite | Damage::UnreadableSector => {
                inner.condition.table = Some(damage);
            }
            Damage::WalBitRot | Damage::LostWrites | Damage::IgnoredSyncs => {
                inner.condition.wal.get_or_insert_with(|| DamagedWal {
                    damage,
                    recoverable: inner.durable.clone(),
                    synced: inner.synced,
                });
            }
        }
    }

    /// Changes the value of a key and leaves all checksums valid, as a bit flip in memory does. Only the leader's
    /// consistency check can find the change. Returns false if the key is not durable on this disk.
    pub fn diverge(&self, key: &[u8]) -> bool {
        let inner = &mut *self.inner();
        let key = live_key(key);
        let stored = inner.durable.state.get(&key);
        let Some(mut record) = stored.and_then(|stored| Record::decode(&key, stored.clone()).ok())
        else {
            return false;
        };
        record.value = Bytes::from_static(b"diverged");
        for contents in [&mut inner.current, &mut inner.durable] {
            contents.put(Column::State, key.clone(), record.encode());
        }
        inner.condition.diverged = true;
        inner.condition.had_silent_damage = true;
        true
    }

    /// Returns a disk with the synced contents of this one, as a VM snapshot would have. The copy is valid, but lacks
    /// all later writes, so it counts as silently damaged.
    pub fn copy(&self, seed: u64) -> Arc<Disk> {
        let original = self.inner();
        let disk = Disk::new(seed, self.profile);
        {
            let mut copy = disk.inner();
            copy.current = original.durable.clone();
            copy.durable = original.durable.clone();
            copy.checkpoint = original.checkpoint.clone();
            copy.cluster_version = original.cluster_version;
            copy.condition.had_silent_damage = true;
        }
        disk
    }

    pub fn has_diverged(&self) -> bool {
        self.inner().condition.diverged
    }

    /// Returns true if no file is damaged and no value has been changed.
    pub fn is_intact(&self) -> bool {
        let condition = &self.inner().condition;
        condition.table.is_none() && condition.wal.is_none() && !condition.diverged
    }

    /// Returns true if the store has ever been in use with a changed value or without some of its synced writes. The
    /// leader may quarantine such a store even if a snapshot has just corrected it.
    pub fn had_silent_damage(&self) -> bool {
        self.inner().condition.had_silent_damage
    }

    /// Sets whether the next sync fails.
    pub fn fail_next_sync(&self, fails: bool) {
        self.inner().condition.fails_next_sync = fails;
    }

    /// Returns true if a sync has failed since the store was opened.
    pub fn has_failed_sync(&self) -> bool {
        self.inner().condition.sync_failed
    }

    /// Plants a bug: the store opens without an error although its WAL has lost synced writes.
    pub fn ignore_wal_damage(&self) {
        self.inner().condition.ignores_wal_damage = true;
    }

    /// Plants a bug: the engine reports writes as durable without syncing them.
    pub fn skip_syncs(&self) {
        self.inner().condition.skips_syncs = true;
    }
}
