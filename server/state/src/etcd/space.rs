//! The boundary of the etcd key space: its store keys, and the accounting of the work done in it.

use std::cell::Cell;

use bytes::{Buf, Bytes};

use super::pb;
use crate::{KeyValue, Mutation, Overlay, Pairs, StateError, View};

/// Handling a record takes about as long as copying this many bytes.
pub(super) const RECORD_COST: u64 = 4 << 10;

/// A view of only the etcd key space. Reads fail once their cost exceeds a limit.
pub struct Space<'v> {
    root: &'v dyn View,
    cost: Cell<u64>,
    limit: u64,
}

pub(super) fn prefixed(prefix: u8, key: &[u8]) -> Bytes {
    [&[prefix], key].concat().into()
}

pub(super) fn store_key(key: &[u8]) -> Bytes {
    prefixed(b'e', key)
}

pub(super) fn mvcc_key(key: &[u8]) -> Bytes {
    prefixed(b'k', key)
}

/// The inverse of [`mvcc_key`]. Returns `None` for the bound that follows all keys.
pub(super) fn client_key(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(b"k")
}

pub(super) fn write(mutations: Vec<Mutation>, root: &mut Overlay<'_>) {
    for Mutation { key, value } in mutations {
        match value {
            Some(value) => root.put(store_key(&key), value),
            None => root.delete(store_key(&key)),
        }
    }
}

/// Converts an etcd range to MVCC keys. As in etcd, an empty end selects one key, and a zero byte means no end.
pub fn bounds(key: &[u8], end: &[u8]) -> (Bytes, Bytes) {
    (
        mvcc_key(key),
        match end {
            [] => Bytes::new(),
            [0] => Bytes::from_static(b"l"),
            end => mvcc_key(end),
        },
    )
}

/// Converts an MVCC record to the form that clients see.
pub fn key_value(mut kv: KeyValue) -> pb::KeyValue {
    kv.key.advance(kv.key.len().min(1));
    pb::KeyValue {
        lease: kv.value.try_get_i64().unwrap_or(0),
        key: kv.key,
        value: kv.value,
        create_revision: kv.create_revision as i64,
        mod_revision: kv.mod_revision as i64,
        version: kv.version as i64,
    }
}

impl<'v> Space<'v> {
    pub fn new(root: &'v dyn View) -> Self {
        Space::with_limit(root, u64::MAX)
    }

    pub fn with_limit(root: &'v dyn View, limit: u64) -> Self {
        Space {
            root,
            cost: Cell::new(0),
            limit,
        }
    }

    pub(super) fn cost(&self) -> u64 {
        self.cost.get()
    }

    pub fn is_exhausted(&self) -> bool {
        self.cost() > self.limit
    }

    /// Returns the same view without a limit and with its own account.
    pub(super) fn unlimited(&self) -> Space<'v> {
        Space::new(self.root)
    }

    pub(super) fn charge(&self, bytes: usize) -> Result<(), StateError> {
        self.cost.update(|cost| cost + RECORD_COST + bytes as u64);
        match self.is_exhausted() {
            true => Err(StateError::Storage(
                "the request has exceeded its cost limit".into(),
            )),
            false => Ok(()),
        }
    }
}

impl View for Space<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        let value = self.root.get(&store_key(key))?;
        self.charge(key.len() + value.as_ref().map_or(0, Bytes::len))?;
        Ok(value)
    }

    /// Counting is not charged, so commands must not use it.
    fn count(&self, start: &[u8], end: &[u8]) -> Result<u64, StateError> {
        self.root.count(&store_key(start), &store_key(end))
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Pairs<'a> {
        Box::new(
            self.root
                .scan(&store_key(start), &store_key(end))
                .map(|pair| {
                    let (mut key, value) = pair?;
                    key.advance(1);
                    self.charge(key.len() + value.len())?;
                    Ok((key, value))
                }),
        )
    }
}
