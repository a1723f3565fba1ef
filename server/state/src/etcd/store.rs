//! The etcd key space as one request sees it, including that request's own changes.

use bytes::Bytes;
use prost::Message;

use super::space::{Space, prefixed};
use super::{Error, pb};
use crate::layout::{Change, changes_key, encode_changes};
use crate::{Event, Overlay, StateError, View};

pub(super) const LEASE: u8 = b't';
pub(super) const ATTACHMENT: u8 = b'a';
pub(super) const USER: u8 = b'u';
pub(super) const ROLE: u8 = b'o';
pub(super) const CLIENT_URL: u8 = b'p';
/// The size of a record's revisions, lengths and index entries.
const OVERHEAD_BYTES: usize = 64;

pub struct Store<'v> {
    pub state: pb::State,
    pub(super) space: &'v Space<'v>,
    pub(super) pairs: Overlay<'v>,
    /// The changes of the next revision.
    pub(super) changes: Vec<Change>,
    pub(super) events: Vec<Event>,
    pub(super) leases: Vec<pb::Lease>,
    /// The size of the keys and values that the request's ranges hold in memory.
    pub(super) response_bytes: usize,
    /// A lower limit for `response_bytes` than the general one.
    pub(super) response_limit: Option<usize>,
    /// The initial size of the buffer for a range response.
    pub(super) response_capacity: usize,
}

fn decode<M: Message + Default>(key: &[u8], value: Bytes) -> Result<M, StateError> {
    M::decode(value).map_err(|_| StateError::Corrupt {
        what: "etcd record",
        key: Bytes::copy_from_slice(key),
    })
}

pub(super) fn read<M: Message + Default>(
    view: &dyn View,
    key: &[u8],
) -> Result<Option<M>, StateError> {
    view.get(key)?.map(|value| decode(key, value)).transpose()
}

/// Returns the size that a record adds to the quota. The change log holds a second copy of the key.
pub(super) fn size(key: &[u8], value: &[u8]) -> u64 {
    (2 * key.len() + value.len() + OVERHEAD_BYTES) as u64
}

impl<'v> Store<'v> {
    pub fn new(space: &'v Space<'v>, state: pb::State) -> Self {
        Store {
            state,
            space,
            pairs: Overlay::new(space),
            changes: Vec::new(),
            events: Vec::new(),
            leases: Vec::new(),
            response_bytes: 0,
            response_limit: None,
            response_capacity: 0,
        }
    }

    /// Returns a store for reads outside the log. It does not keep the values that it reads in memory.
    pub fn for_reads(space: &'v Space<'v>, state: pb::State) -> Result<Self, Error> {
        if state.is_importing() {
            return Err(Error::IMPORTING);
        }
        Ok(Store {
            pairs: Overlay::without_cache(space),
            ..Store::new(space, state)
        })
    }

    /// Returns the revision that includes the changes so far.
    pub(super) fn revision(&self) -> i64 {
        self.state.revision + i64::from(!self.changes.is_empty())
    }

    pub(super) fn finish_revision(&mut self) {
        if !self.changes.is_empty() {
            self.state.revision += 1;
            self.pairs.put(
                changes_key(self.state.revision as u64),
                encode_changes(&self.changes),
            );
            self.changes.clear();
        }
        self.state.peak_bytes = self.state.peak_bytes.max(self.state.bytes);
    }

    pub(super) fn free(&mut self, key: &[u8], value: &[u8]) {
        self.state.bytes = self.state.bytes.saturating_sub(size(key, value));
        self.state.freed_bytes += size(key, value);
    }

    pub(super) fn load<M: Message + Default>(
        &self,
        table: u8,
        name: &[u8],
    ) -> Result<Option<M>, Error> {
        Ok(read(&self.pairs, &prefixed(table, name))?)
    }

    fn load_all<M: Message + Default>(&self, table: u8) -> Result<Vec<M>, Error> {
        self.pairs
            .scan(&[table], &[table + 1])
            .map(|pair| Ok(pair.and_then(|(key, value)| decode(&key, value))?))
            .collect()
    }

    pub(super) fn save(
        &mut self,
        table: u8,
        name: &[u8],
        record: &impl Message,
    ) -> Result<(), Error> {
        self.erase(table, name)?;
        let value = record.encode_to_vec();
        self.state.bytes += size(name, &value);
        self.pairs.put(prefixed(table, name), value.into());
        Ok(())
    }

    pub(super) fn erase(&mut self, table: u8, name: &[u8]) -> Result<(), Error> {
        let key = prefixed(table, name);
        if let Some(old) = self.pairs.get(&key)? {
            self.free(name, &old);
            self.pairs.delete(key);
        }
        Ok(())
    }

    pub fn lease(&self, id: i64) -> Result<Option<pb::Lease>, Error> {
        self.load(LEASE, &id.to_be_bytes())
    }

    pub fn user(&self, name: &str) -> Result<Option<pb::User>, Error> {
        self.load(USER, name.as_bytes())
    }

    pub(super) fn role(&self, name: &str) -> Result<Option<pb::Role>, Error> {
        self.load(ROLE, name.as_bytes())
    }

    pub fn client_url(&self, member: u64) -> Result<Option<String>, Error> {
        self.load(CLIENT_URL, &member.to_be_bytes())
    }

    pub fn all_leases(&self) -> Result<Vec<pb::Lease>, Error> {
        self.load_all(LEASE)
    }

    pub fn all_users(&self) -> Result<Vec<pb::User>, Error> {
        self.load_all(USER)
    }

    pub fn all_roles(&self) -> Result<Vec<pb::Role>, Error> {
        self.load_all(ROLE)
    }
}
