//! Storage layout of the MVCC keys, revisions and events. The first byte of a store key identifies the kind of record.
//!
//! | store key | value | contents |
//! |---|---|---|
//! | `m` | [`Meta`] | the current revision and the compaction progress |
//! | `l`, then the key | [`Record`] | the current (live) version of each key, for point reads and single-scan prefix lists |
//! | `h`, then the escaped key and a revision | [`Record`] | a superseded version of a key (its history); version 0 is a tombstone |
//! | `r`, then a revision | [`Change`]s | the changes at that revision, used by watches and by compaction |
//! | `e`, then another store key | | the [etcd key space](crate::etcd) |
//!
//! A put moves the replaced version from its `l` record to an `h` record, so creating an object writes its value only
//! once.
//!
//! To read a key at a revision, use its `l` record if that record was written at or before the revision. Otherwise, use
//! the key's last `h` record at or before the revision.
//!
//! Revisions are big-endian. In `h` records, a zero byte in the key is escaped as `00 FF` and the key ends with `00
//! 01`. These records therefore sort by key and then by revision.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;

use crate::cluster_version::{ClusterVersion, FIRST_CLUSTER_VERSION};
use crate::command::{EventKind, KeyValue, Revision};
use crate::view::{StateError, View};

pub const META_KEY: &[u8] = b"m";
const LIVE: u8 = b'l';
const HISTORY: u8 = b'h';
const CHANGES: u8 = b'r';

const ESCAPED_ZERO: [u8; 2] = [0x00, 0xFF];
const END_OF_KEY: [u8; 2] = [0x00, 0x01];

/// Store metadata: the current revision, the compaction progress and the cluster version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meta {
    pub revision: Revision,
    /// Revisions before this one cannot be read.
    pub compacted: Revision,
    /// History up to this revision has been physically deleted. Deletion is incremental, so this revision lags behind
    /// `compacted`.
    pub swept: Revision,
    /// The finalized [cluster version](crate::cluster_version).
    pub cluster_version: ClusterVersion,
}

/// The fields that cluster version 2 adds to the encoding of [`Meta`]. They are appended in protobuf format after its
/// three revision fields. Trireme's first release rejects these trailing bytes, which keeps that release from opening a
/// store that it cannot use.
#[derive(Clone, PartialEq, Message)]
struct MetaSince2 {
    #[prost(uint32, tag = "1")]
    level: ClusterVersion,
}

/// Size of the fixed part of an encoded [`Meta`]: the fields `revision`, `compacted` and `swept`, at eight bytes each.
const META_BYTES: usize = 24;

impl Default for Meta {
    /// An empty store is at revision 1, as in etcd, because Kubernetes clients treat `resourceVersion` 0 as unset.
    fn default() -> Meta {
        Meta {
            revision: 1,
            compacted: 0,
            swept: 0,
            cluster_version: FIRST_CLUSTER_VERSION,
        }
    }
}

impl Meta {
    pub fn read(view: &dyn View) -> Result<Meta, StateError> {
        match view.get(META_KEY)? {
            None => Ok(Meta::default()),
            Some(value) => Meta::decode(&value).ok_or(StateError::Corrupt {
                what: "meta",
                key: Bytes::from_static(META_KEY),
            }),
        }
    }

    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(META_BYTES + 8);
        out.put_u64(self.revision);
        out.put_u64(self.compacted);
        out.put_u64(self.swept);
        if self.cluster_version > FIRST_CLUSTER_VERSION {
            out.put_slice(
                &MetaSince2 {
                    level: self.cluster_version,
                }
                .encode_to_vec(),
            );
        }
        out.freeze()
    }

    fn decode(value: &[u8]) -> Option<Meta> {
        let since_2 = MetaSince2::decode(value.get(META_BYTES..)?).ok()?;
        Some(Meta {
            revision: u64_at(value, 0)?,
            compacted: u64_at(value, 8)?,
            swept: u64_at(value, 16)?,
            cluster_version: since_2.level.max(FIRST_CLUSTER_VERSION),
        })
    }
}

/// One version of a key. Version 0 is a tombstone: the key was deleted at `mod_revision`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub create_revision: Revision,
    pub mod_revision: Revision,
    pub version: u64,
    pub value: Bytes,
}

const RECORD_HEADER: usize = 24;

impl Record {
    pub fn deletion(revision: Revision) -> Record {
        Record {
            create_revision: 0,
            mod_revision: revision,
            version: 0,
            value: Bytes::new(),
        }
    }

    pub fn is_deletion(&self) -> bool {
        self.version == 0
    }

    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(RECORD_HEADER + self.value.len());
        out.put_u64(self.create_revision);
        out.put_u64(self.mod_revision);
        out.put_u64(self.version);
        out.put_slice(&self.value);
        out.freeze()
    }

    pub fn decode(key: &Bytes, mut value: Bytes) -> Result<Record, StateError> {
        if value.len() < RECORD_HEADER {
            return Err(StateError::Corrupt {
                what: "record",
                key: key.clone(),
            });
        }
        Ok(Record {
            create_revision: value.get_u64(),
            mod_revision: value.get_u64(),
            version: value.get_u64(),
            value,
        })
    }

    pub fn into_key_value(self, key: Bytes) -> KeyValue {
        KeyValue {
            key,
            value: self.value,
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
        }
    }
}

/// One change to a key at a revision. A change holds no values; they are stored in the key's [`Record`]s.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub kind: EventKind,
    pub key: Bytes,
    /// Revision of the version that this change replaced, or 0 if there was none.
    pub replaced: Revision,
}

pub fn encode_changes(changes: &[Change]) -> Bytes {
    let size = changes.iter().map(|change| 13 + change.key.len()).sum();
    let mut out = BytesMut::with_capacity(size);
    for change in changes {
        out.put_u8(match change.kind {
            EventKind::Put => 0,
            EventKind::Delete => 1,
        });
        out.put_u64(change.replaced);
        out.put_u32(change.key.len() as u32);
        out.put_slice(&change.key);
    }
    out.freeze()
}

pub fn decode_changes(key: &Bytes, value: &Bytes) -> Result<Vec<Change>, StateError> {
    let corrupt = || StateError::Corrupt {
        what: "changes",
        key: key.clone(),
    };
    let mut changes = Vec::new();
    let mut at = 0;
    while at < value.len() {
        let kind = match value[at] {
            0 => EventKind::Put,
            1 => EventKind::Delete,
            _ => return Err(corrupt()),
        };
        let replaced = u64_at(value, at + 1).ok_or_else(corrupt)?;
        let length = value
            .get(at + 9..at + 13)
            .and_then(|bytes| bytes.try_into().ok())
            .map(u32::from_be_bytes)
            .ok_or_else(corrupt)? as usize;
        if value.len() < at + 13 + length {
            return Err(corrupt());
        }
        changes.push(Change {
            kind,
            replaced,
            key: value.slice(at + 13..at + 13 + length),
        });
        at += 13 + length;
    }
    Ok(changes)
}

pub fn live_key(key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + key.len());
    out.put_u8(LIVE);
    out.put_slice(key);
    out.freeze()
}

/// The inverse of [`live_key`]: removes the one-byte prefix from a store key to get the client's key.
pub fn key_of_live(mut store_key: Bytes) -> Bytes {
    // Unlike `slice`, this allocates no reference count.
    store_key.advance(1);
    store_key
}

/// Returns the store key under which the superseded version of `key` that was written at `revision` is kept. With
/// revision 0, the result sorts before all superseded versions of `key`.
pub fn history_key(key: &[u8], revision: Revision) -> Bytes {
    let mut out = BytesMut::with_capacity(key.len() + 16);
    escape(key, &mut out);
    out.put_slice(&END_OF_KEY);
    out.put_u64(revision);
    out.freeze()
}

/// Returns a store key to use as a bound when scanning superseded versions (history). It sorts after the history of all
/// keys before `key`, and before the history of `key` itself.
pub fn history_bound(key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(key.len() + 8);
    escape(key, &mut out);
    out.freeze()
}

fn escape(key: &[u8], out: &mut BytesMut) {
    out.put_u8(HISTORY);
    for &byte in key {
        if byte == 0 {
            out.put_slice(&ESCAPED_ZERO);
        } else {
            out.put_u8(byte);
        }
    }
}

/// Returns the key and revision that a [`history_key`] store key encodes.
pub fn parse_history_key(store_key: &Bytes) -> Result<(Bytes, Revision), StateError> {
    let corrupt = || StateError::Corrupt {
        what: "history key",
        key: store_key.clone(),
    };
    let body = store_key
        .len()
        .checked_sub(8)
        .filter(|&end| end >= 3)
        .ok_or_else(corrupt)?;
    let revision = u64_at(store_key, body).ok_or_else(corrupt)?;
    if store_key[body - 2..body] != END_OF_KEY {
        return Err(corrupt());
    }
    let escaped = store_key.slice(1..body - 2);
    if !escaped.contains(&0) {
        return Ok((escaped, revision));
    }
    let mut key = BytesMut::with_capacity(escaped.len());
    let mut at = 0;
    while at < escaped.len() {
        key.put_u8(escaped[at]);
        at += if escaped[at] == 0 { 2 } else { 1 };
    }
    Ok((key.freeze(), revision))
}

pub fn changes_key(revision: Revision) -> Bytes {
    let mut out = BytesMut::with_capacity(9);
    out.put_u8(CHANGES);
    out.put_u64(revision);
    out.freeze()
}

/// Returns a scan bound that sorts after every [`changes_key`].
pub fn changes_end() -> Bytes {
    Bytes::from_static(&[CHANGES + 1])
}

pub fn parse_changes_key(store_key: &Bytes) -> Result<Revision, StateError> {
    match store_key.len() {
        9 => u64_at(store_key, 1),
        _ => None,
    }
    .ok_or_else(|| StateError::Corrupt {
        what: "changes key",
        key: store_key.clone(),
    })
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes
        .get(at..at + 8)?
        .try_into()
        .ok()
        .map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meta_encoding_is_unchanged_at_the_first_cluster_version() {
        let mut meta = Meta {
            revision: 3,
            compacted: 2,
            swept: 1,
            cluster_version: 1,
        };
        let first = [
            0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 1,
        ];
        assert_eq!(meta.encode(), &first[..]);
        assert_eq!(Meta::decode(&first), Some(meta));
        meta.cluster_version = 2;
        let second = [&first[..], &[8, 2]].concat();
        assert_eq!(meta.encode(), second);
        // An unknown field from a later release is ignored.
        let later = [&second[..], &[16, 1]].concat();
        assert_eq!(Meta::decode(&later), Some(meta));
        for cut in 0..META_BYTES {
            assert_eq!(Meta::decode(&first[..cut]), None);
        }
    }

    #[test]
    fn history_keys_sort_as_keys_and_then_revisions() {
        let keys: Vec<&[u8]> = vec![
            b"a", b"a\0", b"a\0\0", b"a\0b", b"a\x01", b"aa", b"b", b"b\xff", b"c",
        ];
        let mut previous = Bytes::new();
        for key in keys {
            let bound = history_bound(key);
            assert!(
                previous < bound,
                "{previous:?} should sort before {bound:?}"
            );
            for revision in [0, 1, 255, 256, u64::MAX] {
                let store_key = history_key(key, revision);
                assert!(previous < store_key && bound < store_key);
                assert_eq!(
                    parse_history_key(&store_key),
                    Ok((Bytes::copy_from_slice(key), revision))
                );
                previous = store_key;
            }
        }
    }

    #[test]
    fn changes_round_trip_and_truncated_ones_are_rejected() {
        let changes = vec![
            Change {
                kind: EventKind::Put,
                key: Bytes::from_static(b"/a"),
                replaced: 0,
            },
            Change {
                kind: EventKind::Delete,
                key: Bytes::from_static(b"/b/c"),
                replaced: 7,
            },
        ];
        let key = changes_key(9);
        let encoded = encode_changes(&changes);
        assert_eq!(decode_changes(&key, &encoded), Ok(changes));
        assert!(decode_changes(&key, &encoded.slice(..encoded.len() - 1)).is_err());
        assert_eq!(parse_changes_key(&key), Ok(9));
    }
}
