//! The object store: reads from the local replica, and conditional writes through Raft.

mod commit_ticks;
mod partial_decode;
mod partial_pod;
pub(crate) mod staging;
mod watch_cache;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde::ser::{Serialize, SerializeMap, Serializer};
use trireme_json_scanner::Scanner;
use trireme_model::status::Status;
use trireme_model::{Value, meta};
use trireme_raft::{Health, ProposeError, Replica};
use trireme_rules::table;
use trireme_state::{
    Command, Event, KeyValue, RangeError, RangeReply, RangeRequest, Reply, Revision, Txn, TxnReply,
};

use crate::request::errors;
use crate::request::identity::Identity;
use crate::request::offload::Offloader;
use commit_ticks::CommitTicks;
pub(crate) use partial_decode::node_name;
pub(crate) use partial_pod::PartialPod;
pub(crate) use watch_cache::{WatchCache, spawn_watch_cache};

/// How long a read waits for this server to reach the revision that the client requested, as in kube-apiserver.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// Polling interval while waiting for this server to reach the revision that the client requested.
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Size at which one read from a large collection ends. It bounds the memory that scanning the collection needs.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
/// Maximum number of bytes that the `resourceVersion` field adds to an object's JSON. The key, quotes and comma take 21
/// bytes, and the largest revision has 20 digits.
const VERSION_BYTES: usize = 21 + 20;
/// Initial capacity of the encoding buffer. Most objects fit, which avoids reallocation.
const INITIAL_BUFFER_BYTES: usize = 4 << 10;
/// The first bytes of every stored object's JSON. When the object is served, the resourceVersion is inserted right
/// after these bytes.
pub(crate) const METADATA_PREFIX: &[u8] = b"{\"metadata\":{";

#[derive(Clone)]
pub(crate) struct Store {
    replica: Arc<Replica>,
    max_object_bytes: usize,
    /// True once this server has caught up with the leader after starting. Until then, the local state may be as old as
    /// the server's last shutdown.
    caught_up: Arc<AtomicBool>,
    offloader: Offloader,
    commit_ticks: Arc<CommitTicks>,
}

/// An object as it is kept in the store. Its JSON contains no resourceVersion. The resourceVersion is `mod_revision`,
/// the revision at which the object's storage key was last written.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub raw: Bytes,
    pub mod_revision: Revision,
}

impl Stored {
    pub fn new(kv: &KeyValue) -> Self {
        Stored {
            raw: kv.value.clone(),
            mod_revision: kv.mod_revision,
        }
    }

    /// Decodes the object and sets its resourceVersion.
    pub fn value(&self) -> Result<Value, Status> {
        let mut value = meta::read_whole(&self.raw).map_err(|error| {
            Status::internal(format!("failed to parse a stored object as JSON: {error}"))
        })?;
        meta::set_resource_version(&mut value, &self.mod_revision.to_string());
        Ok(value)
    }

    /// Decodes the object without `resourceVersion` and `managedFields`. This is faster than a full decode, because
    /// `managedFields` makes up half of a small object. Use this method to read a few fields of many objects.
    pub fn decode_partial(&self) -> Result<Value, Status> {
        meta::read_unmanaged(&self.raw).map_err(|error| {
            Status::internal(format!("failed to parse a stored object as JSON: {error}"))
        })
    }

    /// Returns true if the object has a `deletionTimestamp`.
    pub fn is_terminating(&self) -> Result<bool, Status> {
        partial_decode::is_terminating(&self.raw).map_err(|error| {
            Status::internal(format!("failed to parse a stored object as JSON: {error}"))
        })
    }

    /// Returns the object's labels, without decoding its other fields.
    pub fn labels(&self) -> Result<BTreeMap<String, String>, Status> {
        partial_decode::labels(&self.raw).map_err(|error| {
            Status::internal(format!("failed to parse a stored object as JSON: {error}"))
        })
    }

    /// Returns an upper bound on the bytes that [`write_json`](Self::write_json) appends, for objects written by this
    /// crate.
    pub fn json_bytes(&self) -> usize {
        self.raw.len() + VERSION_BYTES
    }

    /// Appends the `resourceVersion` field to `out`, followed by `rest`. `rest` is the part of the stored JSON that
    /// follows the opening brace of `metadata`.
    pub fn write_versioned(&self, rest: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(b"\"resourceVersion\":\"");
        table::write(out, &self.mod_revision.into());
        out.extend_from_slice(if rest.first() == Some(&b'}') {
            b"\""
        } else {
            b"\","
        });
        out.extend_from_slice(rest);
    }

    /// Appends the object's metadata as JSON, including the resourceVersion, without parsing the stored bytes.
    pub fn write_metadata(&self, out: &mut Vec<u8>) {
        let metadata = self.raw.strip_prefix(b"{\"metadata\":");
        let metadata = metadata.and_then(|rest| Scanner::new(rest).value());
        match metadata.and_then(|metadata| metadata.strip_prefix(b"{")) {
            Some(rest) => {
                out.push(b'{');
                self.write_versioned(rest, out);
            }
            // The stored JSON does not start with a well-formed `metadata` field, which can happen after a restore from
            // backup. Fall back to decoding the object.
            None => match self.value() {
                Ok(value) => table::write(out, &value["metadata"]),
                Err(_) => out.extend_from_slice(b"{}"),
            },
        }
    }

    /// Appends the object as JSON, including its resourceVersion, without parsing the stored bytes.
    pub fn write_json(&self, out: &mut Vec<u8>) {
        out.reserve(self.json_bytes());
        match self.raw.strip_prefix(METADATA_PREFIX) {
            Some(rest) => {
                out.extend_from_slice(METADATA_PREFIX);
                self.write_versioned(rest, out);
            }
            // The stored JSON does not start with the `metadata` field, which can happen after a restore from backup.
            // Fall back to decoding the object.
            None => match self.value() {
                Ok(value) => out.extend_from_slice(value.to_string().as_bytes()),
                Err(_) => out.extend_from_slice(b"{}"),
            },
        }
    }
}

impl From<KeyValue> for Stored {
    fn from(kv: KeyValue) -> Self {
        Stored {
            raw: kv.value,
            mod_revision: kv.mod_revision,
        }
    }
}

/// Serializes metadata without `resourceVersion`, which is not stored in the object.
struct Unversioned<'a>(&'a Value);

impl Serialize for Unversioned<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Object(map) => {
                let entries = map.iter().filter(|(key, _)| *key != "resourceVersion");
                serializer.collect_map(entries)
            }
            other => other.serialize(serializer),
        }
    }
}

/// Serializes an object with `metadata` first, so that [`Stored::write_json`] can find the metadata without parsing the
/// object.
struct MetadataFirst<'a>(&'a serde_json::Map<String, Value>);

impl Serialize for MetadataFirst<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        if let Some(metadata) = self.0.get("metadata") {
            map.serialize_entry("metadata", &Unversioned(metadata))?;
        }
        for (key, value) in self.0 {
            if key != "metadata" {
                map.serialize_entry(key, value)?;
            }
        }
        map.end()
    }
}

/// The consistency that a read requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// The read sees every write committed before it started.
    Linearizable,
    /// The read sees whatever this server has applied, provided that the server has caught up with the leader at least
    /// once since it started.
    Any,
    /// The read sees at least this revision.
    NotOlderThan(Revision),
}

impl Store {
    pub fn new(replica: Arc<Replica>, max_object_bytes: usize) -> Self {
        Store {
            replica,
            max_object_bytes,
            caught_up: Arc::default(),
            offloader: Offloader::default(),
            commit_ticks: Arc::new(CommitTicks::new()),
        }
    }

    pub fn replica(&self) -> &Arc<Replica> {
        &self.replica
    }

    /// Returns the executor on which watch caches and expensive requests process stored objects.
    pub fn offloader(&self) -> &Offloader {
        &self.offloader
    }

    pub fn revision(&self) -> Revision {
        self.replica.revision()
    }

    /// Encodes an object for storage. Fails if it exceeds the size limit.
    pub fn encode(&self, object: &Value) -> Result<Bytes, Status> {
        let Value::Object(map) = object else {
            return Err(Status::internal("the object to store is not a JSON object"));
        };
        let mut bytes = Vec::with_capacity(INITIAL_BUFFER_BYTES);
        serde_json::to_writer(&mut bytes, &MetadataFirst(map)).map_err(|error| {
            Status::internal(format!("failed to encode the object as JSON: {error}"))
        })?;
        self.within_limit(bytes)
    }

    /// Fails if an encoded object exceeds the size limit.
    pub fn within_limit(&self, bytes: Vec<u8>) -> Result<Bytes, Status> {
        if bytes.len() > self.max_object_bytes {
            return Err(errors::too_large(self.max_object_bytes));
        }
        Ok(bytes.into())
    }

    /// Fails if this server has lost contact with the quorum, in which case its state is stale and will not advance.
    pub async fn check_quorum_contact(&self) -> Result<(), Status> {
        match self.replica.has_lost_quorum() {
            // The replica reports that it has lost quorum. Try a linearizable read, and fail only if that read fails
            // too.
            true => self.ensure_fresh(Freshness::Linearizable).await,
            false => Ok(()),
        }
    }

    /// Waits until the local state satisfies the requested consistency.
    pub async fn ensure_fresh(&self, freshness: Freshness) -> Result<(), Status> {
        match freshness {
            Freshness::Any if self.caught_up.load(Ordering::Relaxed) => Ok(()),
            Freshness::Any | Freshness::Linearizable => {
                self.replica.read_barrier().await.map_err(|error| {
                    errors::unavailable(format!(
                        "the cluster cannot serve consistent reads now: {error}"
                    ))
                })?;
                self.caught_up.store(true, Ordering::Relaxed);
                Ok(())
            }
            Freshness::NotOlderThan(revision) => self.catch_up(revision).await,
        }
    }

    /// Returns true once this server has applied `revision`, and false if the cluster has not committed it. A client can
    /// know such a revision only if the store was restored from an older copy.
    pub async fn has_reached(&self, revision: Revision) -> Result<bool, Status> {
        if self.revision() < revision {
            self.ensure_fresh(Freshness::Linearizable).await?;
        }
        Ok(self.revision() >= revision)
    }

    async fn catch_up(&self, revision: Revision) -> Result<(), Status> {
        let deadline = tokio::time::Instant::now() + CATCH_UP_TIMEOUT;
        while self.replica.revision() < revision {
            if tokio::time::Instant::now() >= deadline {
                return Err(errors::version_too_large(revision, self.replica.revision()));
            }
            tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Reads one object from the local replica.
    pub fn read(&self, key: &str) -> Result<Option<Stored>, Status> {
        if let Some(staged) = staging::read(key) {
            return Ok(staged);
        }
        let found = self.replica.get(key.as_bytes()).map_err(range_error)?;
        Ok(found.as_ref().map(Stored::new))
    }

    /// Reads one object through the read cache. For objects that are read far more often than they change.
    pub fn read_cached(&self, key: &str) -> Result<Option<Stored>, Status> {
        if let Some(staged) = staging::read(key) {
            return Ok(staged);
        }
        let reply = self
            .replica
            .cached_range(key.as_bytes())
            .map_err(range_error)?;
        Ok(reply.kvs.first().map(Stored::new))
    }

    /// Like [`Store::read_cached`], but decodes the object with [`Stored::decode_partial`].
    pub fn read_cached_partial(&self, key: &str) -> Result<Option<Value>, Status> {
        self.read_cached(key)?
            .map(|stored| stored.decode_partial())
            .transpose()
    }

    pub fn read_value(&self, key: &str) -> Result<Option<Value>, Status> {
        self.read(key)?.map(|stored| stored.value()).transpose()
    }

    pub fn range(&self, request: &RangeRequest) -> Result<RangeReply, RangeError> {
        self.replica.range(request)
    }

    /// Reads all objects under `prefix` from the local replica, and returns them with the revision of the read. The
    /// prefix must end with a slash.
    pub fn read_prefix(&self, prefix: &str) -> Result<(Vec<KeyValue>, Revision), Status> {
        let mut reply = self
            .replica
            .cached_range(prefix.as_bytes())
            .map_err(range_error)?;
        staging::overlay(prefix, &mut reply.kvs);
        Ok((reply.kvs, reply.revision))
    }

    /// Returns true if the local replica has an object under `prefix`, which must end with a slash.
    pub fn has_prefix(&self, prefix: &str) -> Result<bool, Status> {
        let (start, end) = prefix_range(prefix);
        let request = RangeRequest {
            start,
            end,
            limit: 1,
            skip_count: true,
            ..RangeRequest::default()
        };
        let reply = self.range(&request).map_err(range_error)?;
        Ok(!reply.kvs.is_empty())
    }

    /// Calls `visit` for each object in a key range, and returns the revision at which all of them were read. Unlike
    /// [`Store::read_prefix`], this method holds only one chunk of the objects in memory at a time.
    ///
    /// If that revision is compacted during the scan, which is likely while the store is short of space, the remaining
    /// objects are read in their current state. A watch from the returned revision then fails.
    pub fn scan(
        &self,
        (start, end): (Bytes, Bytes),
        mut visit: impl FnMut(&KeyValue) -> Result<(), Status>,
    ) -> Result<Revision, Status> {
        let mut request = RangeRequest {
            start,
            end,
            limit_bytes: CHUNK_BYTES,
            skip_count: true,
            ..RangeRequest::default()
        };
        let mut first_revision = None;
        loop {
            let reply = match self.range(&request) {
                Err(RangeError::Compacted { .. }) if request.revision.take().is_some() => continue,
                reply => reply.map_err(range_error)?,
            };
            request.revision.get_or_insert(reply.revision);
            let revision = *first_revision.get_or_insert(reply.revision);
            reply.kvs.iter().try_for_each(&mut visit)?;
            match reply.kvs.last() {
                Some(last) if reply.more => request.start = next_key(&last.key),
                _ => return Ok(revision),
            }
        }
    }

    /// Proposes the transaction of a request by `writer` through Raft. All writes of this crate use this method.
    pub async fn commit(&self, writer: &Identity, txn: Txn) -> Result<TxnReply, Status> {
        if staging::is_active() {
            return staging::record(self, txn);
        }
        // Transactions that also write a shared key, such as a quota, would conflict with each other on a tick.
        if writer.is_system_component() && txn.success.len() == 1 {
            self.commit_ticks.wait().await;
        }
        self.propose(Command::Txn(txn)).await
    }

    async fn propose(&self, command: Command) -> Result<TxnReply, Status> {
        match self.replica.propose(command).await {
            Ok(Reply::Txn(reply)) => Ok(reply),
            Ok(Reply::Rejected { reason }) => Err(Status::internal(reason)),
            Ok(Reply::Compacted { .. } | Reply::Etcd(_)) => Err(Status::internal(
                "the store returned an unexpected reply to a transaction",
            )),
            Err(error) => Err(propose_error(error)),
        }
    }

    /// Performs a linearizable read, and returns the server's health verdict.
    pub async fn health(&self) -> Health {
        self.replica.probe_health(CATCH_UP_TIMEOUT).await
    }
}

/// Returns the start and end of the key range with this prefix.
pub(crate) fn prefix_range(prefix: &str) -> (Bytes, Bytes) {
    let start = Bytes::copy_from_slice(prefix.as_bytes());
    let mut end = prefix.as_bytes().to_vec();
    // Prefixes end with '/', so incrementing the last byte cannot overflow.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (start, end.into())
}

/// Returns the smallest key greater than `key`.
pub(crate) fn next_key(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the total size of the current and previous objects in watch events.
pub(crate) fn event_bytes(events: &[Arc<Event>]) -> usize {
    let versions = events
        .iter()
        .flat_map(|event| event.previous.iter().chain([&event.kv]));
    versions.map(|kv| kv.value.len()).sum()
}

pub(crate) fn range_error(error: RangeError) -> Status {
    match error {
        RangeError::Compacted { requested, oldest } => {
            Status::expired(format!("too old resource version: {requested} ({oldest})"))
        }
        RangeError::Future { requested, newest } => errors::version_too_large(requested, newest),
        RangeError::Storage(message) => {
            Status::internal(format!("failed to read from storage: {message}"))
        }
    }
}

fn propose_error(error: ProposeError) -> Status {
    match error {
        ProposeError::NoLeader(_) => errors::unavailable(format!(
            "the cluster has no leader at the moment, so nothing was written; try again ({error})"
        )),
        ProposeError::DiskFull(location) => Status::unavailable(format!(
            "nothing was written because the disk of a server is full: {location}; writes resume automatically \
             once objects are deleted or other space is freed, and reads are not affected"
        )),
        ProposeError::QuotaExceeded(reason) => {
            Status::unavailable(format!("nothing was written because {reason}"))
        }
        ProposeError::TooLarge { limit, .. } => errors::too_large(limit),
        ProposeError::ClusterVersion { .. } | ProposeError::Encryption(_) => {
            errors::unavailable(error.to_string())
        }
        ProposeError::Unknown(reason) => Status::timeout(
            format!(
                "the write may or may not have taken effect ({reason}); read the object before trying again"
            ),
            0,
        ),
        ProposeError::Stopped(reason) => {
            errors::unavailable(format!("this server is stopping: {reason}"))
        }
    }
}
