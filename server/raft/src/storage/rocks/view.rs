//! A consistent view of the state column, backed by a RocksDB snapshot.

use bytes::Bytes;
use rocksdb::ReadOptions;
use trireme_state::{Pairs, StateError, View};

use super::{Database, Family, Inner};

pub(super) struct RocksView<'a> {
    store: &'a Inner,
    snapshot: &'a rocksdb::SnapshotWithThreadMode<'a, Database>,
    /// Read options bound to the snapshot. They are created once because point reads are frequent.
    options: ReadOptions,
    family: Family<'a>,
}

impl RocksView<'_> {
    /// Calls `read` with a snapshot of the current contents of `family`.
    pub(super) fn with_snapshot(
        store: &Inner,
        family: Family<'_>,
        read: &mut dyn FnMut(&dyn View),
    ) {
        let snapshot = store.database.snapshot();
        let mut options = ReadOptions::default();
        options.set_snapshot(&snapshot);
        read(&RocksView {
            store,
            snapshot: &snapshot,
            options,
            family,
        });
    }

    fn unreadable(&self, error: rocksdb::Error) -> StateError {
        StateError::Storage(self.store.read_failed(error).to_string())
    }
}

impl View for RocksView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        let found = self
            .store
            .database
            .get_pinned_cf_opt(&self.family, key, &self.options)
            .map_err(|error| self.unreadable(error))?;
        Ok(found.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Pairs<'a> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end);
        let mut iterator = self.snapshot.raw_iterator_cf_opt(&self.family, options);
        iterator.seek(start);
        let mut exhausted = false;
        Box::new(std::iter::from_fn(move || {
            if exhausted {
                return None;
            }
            if let Some((key, value)) = iterator.item() {
                let pair = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
                iterator.next();
                return Some(Ok(pair));
            }
            exhausted = true;
            iterator
                .status()
                .err()
                .map(|error| Err(self.unreadable(error)))
        }))
    }

    fn count(&self, start: &[u8], end: &[u8]) -> Result<u64, StateError> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end);
        let mut iterator = self.snapshot.raw_iterator_cf_opt(&self.family, options);
        iterator.seek(start);
        let mut count = 0;
        while iterator.valid() {
            count += 1;
            iterator.next();
        }
        iterator.status().map_err(|error| self.unreadable(error))?;
        Ok(count)
    }
}

/// A view that fails every read. It is passed to the reader when the state column is missing, so that the reader gets
/// an error.
pub(super) struct Unreadable(pub String);

impl View for Unreadable {
    fn get(&self, _key: &[u8]) -> Result<Option<Bytes>, StateError> {
        Err(StateError::Storage(self.0.clone()))
    }

    fn scan<'a>(&'a self, _start: &[u8], _end: &[u8]) -> Pairs<'a> {
        Box::new(std::iter::once(Err(StateError::Storage(self.0.clone()))))
    }
}
