//! Reads the latest state from the revision history in an etcd snapshot.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use digest_io::IoWrapper;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::bbolt::Database;
use crate::error::{Damage, Error};

/// The limit for the objects in memory. It is etcd's default quota, which also has to hold the history.
const MAX_STATE_MIB: usize = 2048;
/// The bucket in which etcd stores one `mvccpb.KeyValue` for each revision, in the order of the revisions.
const REVISION_BUCKET: &[u8] = b"key";
/// The length of a key in [`REVISION_BUCKET`]. The key of a deletion has one more byte.
const PUT_REVISION_BYTES: usize = 17;
/// The size of a database is a multiple of this, which distinguishes a bare database from one with a hash.
pub const DATABASE_ALIGNMENT_BYTES: u64 = 512;
const SHA256_BYTES: u64 = 32;

/// The prefix of all etcd keys of kube-apiserver.
const REGISTRY_PREFIX: &str = "/registry/";
/// Directories of the registry that contain no API objects, and that of Events, which are numerous and expire.
const IGNORED_DIRECTORIES: [&str; 4] = ["events/", "ranges/", "masterleases/", "peerserverleases/"];
/// Keys of the registry that are not API objects.
const IGNORED_KEYS: [&str; 2] = ["health", "compact_rev_key"];

/// The fields of `mvccpb.KeyValue` that are needed.
#[derive(Message)]
struct KeyValue {
    #[prost(bytes, tag = "1")]
    key: Vec<u8>,
    #[prost(bytes, tag = "5")]
    value: Vec<u8>,
}

/// Returns the latest value of each stored object, by its etcd key. Use [`decode`](crate::decode) to read a value.
///
/// `file` is a snapshot, or the `db` file of a stopped etcd member.
pub fn read_snapshot(mut file: impl Read + Seek) -> Result<BTreeMap<String, Vec<u8>>, Error> {
    let length = file.seek(SeekFrom::End(0))?;

    let mut state = State::default();
    let mut database = Database::open(&mut file, length)?;
    database.visit_bucket(REVISION_BUCKET, &mut |revision, change| {
        state.apply(revision, change)
    })?;
    verify_hash(file, length)?;
    state.into_objects()
}

/// The objects that exist after the revisions that have been read so far.
#[derive(Default)]
pub struct State {
    objects: BTreeMap<String, Vec<u8>>,
    /// The total size of the keys and values in `objects`.
    bytes: usize,
}

impl State {
    /// Applies one entry of [`REVISION_BUCKET`].
    fn apply(&mut self, revision: &[u8], change: &[u8]) -> Result<(), Error> {
        let KeyValue { key, value } =
            KeyValue::decode(change).map_err(|_| Damage::MalformedRevision)?;
        let is_put = revision.len() == PUT_REVISION_BYTES;
        self.set(&key, is_put.then_some(value))
    }

    /// Returns the objects by their etcd keys. Fails if there are none.
    pub fn into_objects(self) -> Result<BTreeMap<String, Vec<u8>>, Error> {
        if self.objects.is_empty() {
            return Err(Error::NotKubernetes);
        }
        Ok(self.objects)
    }

    /// Sets the value of a key, or deletes the key.
    pub fn set(&mut self, key: &[u8], value: Option<Vec<u8>>) -> Result<(), Error> {
        let key = String::from_utf8_lossy(key).into_owned();

        if let Some(previous) = self.objects.remove(&key) {
            self.bytes -= key.len() + previous.len();
        }
        if let Some(value) = value
            && is_object_key(&key)
        {
            self.bytes += key.len() + value.len();
            self.objects.insert(key, value);
        }

        if self.bytes > MAX_STATE_MIB << 20 {
            return Err(Error::TooLarge(MAX_STATE_MIB));
        }
        Ok(())
    }
}

/// Returns true if an etcd key belongs to an API object other than an Event.
fn is_object_key(key: &str) -> bool {
    let Some(path) = key.strip_prefix(REGISTRY_PREFIX) else {
        return false;
    };
    let is_in_ignored_directory = IGNORED_DIRECTORIES
        .iter()
        .any(|directory| path.starts_with(directory));
    !is_in_ignored_directory && !IGNORED_KEYS.contains(&path)
}

/// Verifies the SHA-256 hash with which a snapshot ends. The `db` file of a member has no hash.
pub(crate) fn verify_hash(mut file: impl Read + Seek, length: u64) -> Result<(), Error> {
    match length % DATABASE_ALIGNMENT_BYTES {
        0 => return Ok(()),
        SHA256_BYTES => {}
        _ => return Err(Damage::IncompleteChecksum.into()),
    }

    file.rewind()?;
    let mut hash = IoWrapper(Sha256::new());
    io::copy(&mut file.by_ref().take(length - SHA256_BYTES), &mut hash)?;

    let mut expected = [0; SHA256_BYTES as usize];
    file.read_exact(&mut expected)?;
    if hash.0.finalize()[..] != expected {
        return Err(Damage::ChecksumMismatch.into());
    }
    Ok(())
}
