//! Reads the latest state from etcd's revision history.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use prost::Message;
use sha2::{Digest, Sha256};

use crate::Error;
use crate::bbolt::Database;

/// etcd's default quota, which also has to hold the history.
const MAX_STATE_MIB: usize = 2048;
const HASH_BYTES: u64 = 32;
/// A revision's key has this many bytes, and one more if it is a deletion.
const REVISION_BYTES: usize = 17;
/// Keys that are not API objects, and Events, which are numerous and expire.
const IGNORED: [&str; 6] = [
    "events/",
    "ranges/",
    "masterleases/",
    "peerserverleases/",
    "health",
    "compact_rev_key",
];

/// The fields of `mvccpb.KeyValue` that are needed.
#[derive(Message)]
struct KeyValue {
    #[prost(bytes, tag = "1")]
    key: Vec<u8>,
    #[prost(bytes, tag = "5")]
    value: Vec<u8>,
}

/// Returns the stored objects by their etcd keys. `file` is a snapshot, or the `db` file of a stopped member.
pub fn read_snapshot(mut file: impl Read + Seek) -> Result<BTreeMap<String, Vec<u8>>, Error> {
    let length = file.seek(SeekFrom::End(0))?;
    let mut state = BTreeMap::<String, Vec<u8>>::new();
    let mut state_bytes = 0;
    Database::open(&mut file, length)?.visit_bucket(b"key", &mut |revision, bytes| {
        let KeyValue { key, value } =
            KeyValue::decode(bytes).map_err(|_| Error::Damaged("a revision is malformed"))?;
        let key = String::from_utf8_lossy(&key).into_owned();
        let is_ignored = |rest: &str| {
            IGNORED
                .iter()
                .any(|it| rest == *it || it.ends_with('/') && rest.starts_with(it))
        };
        state_bytes -= state.remove(&key).map_or(0, |old| key.len() + old.len());
        if revision.len() == REVISION_BYTES
            && !key.strip_prefix("/registry/").is_none_or(is_ignored)
        {
            state_bytes += key.len() + value.len();
            state.insert(key, value);
        }
        if state_bytes > MAX_STATE_MIB << 20 {
            Err(Error::TooLarge(MAX_STATE_MIB))
        } else {
            Ok(())
        }
    })?;
    verify_hash(file, length)?;
    if state.is_empty() {
        Err(Error::NotKubernetes)
    } else {
        Ok(state)
    }
}

/// A snapshot ends with the SHA-256 of the database, whose own size is a multiple of 512 bytes.
fn verify_hash(mut file: impl Read + Seek, length: u64) -> Result<(), Error> {
    match length % 512 {
        0 => return Ok(()),
        HASH_BYTES => file.rewind()?,
        _ => return Err(Error::Damaged("its checksum is incomplete")),
    }
    let mut hash = Sha256::new();
    let mut expected = [0; HASH_BYTES as usize];
    io::copy(&mut file.by_ref().take(length - HASH_BYTES), &mut hash)?;
    file.read_exact(&mut expected)?;
    if hash.finalize()[..] == expected {
        Ok(())
    } else {
        Err(Error::Damaged("its checksum does not match"))
    }
}
