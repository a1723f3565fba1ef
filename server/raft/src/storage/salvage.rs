//! Salvage of a store that may be damaged: its readable data, with the rest of its log applied.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use trireme_state::layout::META_KEY;
use trireme_state::{MAX_CLUSTER_VERSION, View};

use crate::protocol::codec::decode;
use crate::storage::engine::{Column, Engine, Write};
use crate::storage::log::LogStore;
use crate::storage::rocks::{DamagedStore, Owner, RocksEngine};
use crate::storage::snapshot::{APPLIED, AppliedState};
use crate::storage::state_machine::StateMachine;

pub use crate::storage::rocks::Loss;

/// The data that was read from a store.
pub struct Salvaged {
    engine: Arc<RocksEngine>,
    /// The parts of the store that could not be read. It is empty if the data is complete.
    pub losses: Vec<Loss>,
    /// The number of log entries that the store had not applied. Some may never have been acknowledged to a client.
    pub unapplied: u64,
}

impl Salvaged {
    /// Calls `read` with the state machine's data.
    pub fn with_state(&self, read: &mut dyn FnMut(&dyn View)) {
        self.engine.with_state(read);
    }
}

/// Reads the store in `directory` without modifying it. No server may be running on the store. `scratch` is an empty
/// directory with room for a copy of the store, which the caller deletes after it has dropped the result.
pub fn salvage(directory: &Path, scratch: &Path) -> io::Result<Salvaged> {
    let mut source = DamagedStore::open(directory, &scratch.join("rebuilt"))?;
    let engine = Arc::new(RocksEngine::open(&scratch.join("copy"), &Owner::new(0))?);

    source.copy_state(&engine)?;
    if engine.get(Column::State, META_KEY)?.is_none() {
        return Err(io::Error::other(
            "the store has no readable record of its revision and cluster version",
        ));
    }

    let unapplied = apply_remaining_log(&mut source, &engine)?;
    Ok(Salvaged {
        engine,
        losses: source.losses,
        unapplied,
    })
}

/// Applies the log entries that follow the last applied one, and returns their number.
fn apply_remaining_log(source: &mut DamagedStore, engine: &Arc<RocksEngine>) -> io::Result<u64> {
    let record = source.meta_record(APPLIED).ok().flatten().map(Bytes::from);
    let applied = record.as_ref().and_then(|record| {
        let (log_id, _) = decode::<AppliedState>(record).ok()?;
        log_id
    });
    let Some((record, applied)) = record.zip(applied) else {
        let reason = "the record of the last applied Raft log entry is unreadable".to_owned();
        source.losses.push(Loss::RecentWrites(reason));
        return Ok(0);
    };

    engine.write(vec![Write::Put {
        column: Column::Meta,
        key: Bytes::from_static(APPLIED),
        value: record,
    }])?;
    source.copy_log(applied.index + 1, engine)?;
    let log = LogStore::open(engine.clone(), u64::MAX)?;
    StateMachine::open(engine.clone(), log, MAX_CLUSTER_VERSION)?.catch_up()
}
