//! Reads the latest state from the SQLite database of kine, the default datastore of k3s.

use std::collections::BTreeMap;
use std::io::{Read, Seek};

use crate::error::{Damage, Error};
use crate::snapshot::State;
use crate::sqlite::Database;

/// The table with one row for each revision. The row ID is the revision.
const TABLE: &str = "kine";
const NAME_COLUMN: usize = 1;
const DELETED_COLUMN: usize = 3;
const VALUE_COLUMN: usize = 7;

/// Returns the latest value of each stored object, by its etcd key, like [`read_snapshot`](crate::read_snapshot).
///
/// `wal` is the database's write-ahead log, which has the most recent transactions.
pub fn read_kine<R: Read + Seek>(
    file: R,
    wal: Option<R>,
) -> Result<BTreeMap<String, Vec<u8>>, Error> {
    let mut state = State::default();
    Database::open(file, wal)?.visit_table(TABLE, &mut |row| {
        let column = |index: usize| row.get(index).ok_or(Damage::MalformedRevision);
        let is_deleted = column(DELETED_COLUMN)?.integer() != 0;
        let value = column(VALUE_COLUMN)?.bytes();
        state.set(
            column(NAME_COLUMN)?.bytes(),
            (!is_deleted).then(|| value.to_vec()),
        )
    })?;
    state.into_objects()
}
