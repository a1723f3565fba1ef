//! Reads all data of an etcd snapshot for `trireme etcd import`: its revisions, leases, users and roles.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use prost::Message;
use trireme_proto_etcd::{self as pb, EventType};

use crate::bbolt::Database;
use crate::error::{Damage, Error};
use crate::snapshot::verify_hash;

/// etcd's default `--max-request-bytes`, with room for the revisions. The etcd API cannot write a larger key and value.
const MAX_RECORD_BYTES: usize = (1536 << 10) + 128;
/// A batch ends at this size, so that even with the largest record it fits in a request.
const BATCH_BYTES: usize = 256 << 10;
/// The apply cost of a record, in addition to the size of the value that it replaces.
const RECORD_COST: usize = 4 << 10;
/// A batch also ends at this apply cost, which is about 1,000 records.
const BATCH_COST: usize = 4 << 20;
/// The cost limit of a write. A compaction deletes each revision in one step, so none may be more expensive.
const MAX_REVISION_COST: usize = 96 << 20;
/// The most that a record counts against the quota, besides its encoded size and the second copy of its key.
const QUOTA_OVERHEAD_BYTES: usize = 128;

/// The reason that a snapshot cannot be imported into the etcd API.
#[derive(Debug, thiserror::Error)]
pub enum KeySpaceError {
    /// The file is not an intact snapshot.
    #[error(transparent)]
    Snapshot(#[from] Error),
    /// A record in the named bucket cannot be decoded.
    #[error("the snapshot is damaged: a record in the bucket {0:?} is malformed")]
    Malformed(&'static str),
    /// The named key, user or role is too large.
    #[error(
        "{0:?} exceeds the limit of 1.5 MiB; delete it, compact etcd, and save another snapshot"
    )]
    TooLarge(String),
    /// Reading the file or passing a batch on failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

type Result<T> = std::result::Result<T, KeySpaceError>;

/// The contents of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The latest revision.
    pub revision: i64,
    /// The oldest readable revision, or 0 if there has been no compaction.
    pub compacted: i64,
    /// The latest revision whose events the etcd API cannot keep: it changes a key twice, or more than one write may.
    pub unsupported_revision: Option<i64>,
    /// The number of keys at the latest revision.
    pub keys: usize,
    /// The number of leases.
    pub leases: usize,
    /// The number of users.
    pub users: usize,
    /// The number of roles.
    pub roles: usize,
    /// The state of authentication.
    pub auth: pb::ImportFinish,
    /// An upper bound for the size that counts against the quota.
    pub quota_bytes: u64,
}

/// Verifies a snapshot, and passes its data to `send` in batches. Only the names of the keys are held in memory.
///
/// `file` is a snapshot, or the `db` file of a stopped etcd member.
pub fn read(
    mut file: impl Read + Seek,
    send: &mut dyn FnMut(pb::ImportBatch) -> io::Result<()>,
) -> Result<Summary> {
    let length = file.seek(SeekFrom::End(0))?;
    let mut database = Database::open(&mut file, length)?;
    let mut reader = Reader::default();
    let buckets: [(&str, ReadRecord); 6] = [
        ("meta", Reader::read_meta),
        ("key", Reader::read_event),
        ("lease", Reader::read_lease),
        ("auth", Reader::read_auth_setting),
        ("authUsers", Reader::read_user),
        ("authRoles", Reader::read_role),
    ];
    for (bucket, read_record) in buckets {
        visit_bucket(&mut database, bucket, &mut |key, value| {
            read_record(&mut reader, key, value)?;
            if reader.batch.is_full() {
                send(std::mem::take(&mut reader.batch).records)?;
            }
            Ok(())
        })?;
    }
    verify_hash(file, length)?;
    send(reader.batch.records)?;

    let mut summary = reader.summary;
    // A compaction can have removed all events of the latest revision. An empty key space is at revision 1.
    summary.revision = summary.revision.max(summary.compacted).max(1);
    Ok(summary)
}

/// Like [`Database::visit_bucket`], for a visitor with this module's errors.
fn visit_bucket(
    database: &mut Database<impl Read + Seek>,
    bucket: &str,
    visit: &mut dyn FnMut(&[u8], &[u8]) -> Result<()>,
) -> Result<()> {
    let mut visited = Ok(());
    let walked = database.visit_bucket(bucket.as_bytes(), &mut |key, value| {
        visited = visit(key, value);
        match visited {
            Ok(()) => Ok(()),
            Err(_) => Err(io::Error::from(io::ErrorKind::Interrupted).into()),
        }
    });
    visited?;
    Ok(walked?)
}

type ReadRecord = fn(&mut Reader, &[u8], &[u8]) -> Result<()>;

#[derive(Default)]
struct Reader {
    summary: Summary,
    batch: Batch,
    latest_versions: BTreeMap<Vec<u8>, Version>,
    /// The apply cost of the events of the current revision so far.
    revision_cost: usize,
}

#[derive(Default)]
struct Batch {
    records: pb::ImportBatch,
    bytes: usize,
    cost: usize,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES || self.cost >= BATCH_COST
    }
}

#[derive(Default)]
struct Version {
    revision: i64,
    bytes: usize,
    exists: bool,
}

impl Reader {
    fn read_meta(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        // A compaction that was only scheduled has already deleted some of the history.
        if key == b"finishedCompactRev" || key == b"scheduledCompactRev" {
            let (revision, _) = parse_revision(value).ok_or(KeySpaceError::Malformed("meta"))?;
            self.summary.compacted = self.summary.compacted.max(revision);
        }
        Ok(())
    }

    fn read_event(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let malformed = || Error::from(Damage::MalformedRevision);
        let (revision, event_type) = parse_revision(key).ok_or_else(malformed)?;
        // `etcdutl snapshot restore --bump-revision` records the new revision with an empty value.
        if value.is_empty() {
            self.summary.revision = self.summary.revision.max(revision);
            return Ok(());
        }

        let mut kv = pb::KeyValue::decode(value).map_err(|_| malformed())?;
        let exists = event_type == EventType::Put;
        let is_consistent = !exists || (kv.mod_revision == revision && kv.version > 0);
        if !is_consistent || revision < self.summary.revision.max(1) {
            return Err(malformed().into());
        }
        // A tombstone has only its key.
        kv.mod_revision = revision;

        self.count_record(&kv.key, value)?;
        self.track_version(
            &kv.key,
            Version {
                revision,
                bytes: value.len(),
                exists,
            },
        );
        self.batch.records.events.push(pb::Event {
            r#type: event_type.into(),
            kv: Some(kv),
            prev_kv: None,
        });
        Ok(())
    }

    fn track_version(&mut self, key: &[u8], version: Version) {
        let revision = version.revision;
        if revision > self.summary.revision {
            self.summary.revision = revision;
            self.revision_cost = 0;
        }

        self.summary.keys += usize::from(version.exists);
        let previous = self
            .latest_versions
            .insert(key.to_vec(), version)
            .unwrap_or_default();
        self.summary.keys -= usize::from(previous.exists);
        self.batch.cost += previous.bytes;
        self.revision_cost += RECORD_COST + previous.bytes.max(key.len());

        let is_unsupported =
            previous.revision == revision || self.revision_cost > MAX_REVISION_COST;
        if is_unsupported && revision >= self.summary.compacted {
            self.summary.unsupported_revision = Some(revision);
        }
    }

    fn read_lease(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let lease = pb::Lease::decode(value)
            .ok()
            .filter(|lease| lease.id.to_be_bytes() == key);
        self.batch
            .records
            .leases
            .push(lease.ok_or(KeySpaceError::Malformed("lease"))?);
        self.summary.leases += 1;
        self.count_record(key, value)
    }

    fn read_auth_setting(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let auth = &mut self.summary.auth;
        match key {
            b"authEnabled" => auth.auth_enabled = value != [0],
            b"authRevision" => {
                let bytes = value
                    .try_into()
                    .map_err(|_| KeySpaceError::Malformed("auth"))?;
                auth.auth_revision = u64::from_be_bytes(bytes);
            }
            _ => {}
        }
        Ok(())
    }

    fn read_user(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let user = pb::User::decode(value).map_err(|_| KeySpaceError::Malformed("authUsers"))?;
        self.batch.records.users.push(user);
        self.summary.users += 1;
        self.count_record(key, value)
    }

    fn read_role(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let role = pb::Role::decode(value).map_err(|_| KeySpaceError::Malformed("authRoles"))?;
        self.batch.records.roles.push(role);
        self.summary.roles += 1;
        self.count_record(key, value)
    }

    /// Adds the size of a record, whose encoding includes its name, to the batch and to the summary.
    fn count_record(&mut self, name: &[u8], encoded: &[u8]) -> Result<()> {
        if encoded.len() > MAX_RECORD_BYTES {
            return Err(KeySpaceError::TooLarge(format!(
                "{:.200}",
                String::from_utf8_lossy(name)
            )));
        }
        self.batch.bytes += encoded.len();
        self.batch.cost += RECORD_COST;
        self.summary.quota_bytes += (encoded.len() + name.len() + QUOTA_OVERHEAD_BYTES) as u64;
        Ok(())
    }
}

/// Parses a revision as etcd stores it: the number, `_`, the index of the event in the revision, and `t` for a deletion.
fn parse_revision(encoded: &[u8]) -> Option<(i64, EventType)> {
    let (revision, rest) = encoded.split_first_chunk()?;
    let (_index, mark) = rest.strip_prefix(b"_")?.split_first_chunk::<8>()?;
    let event_type = match mark {
        b"" => EventType::Put,
        b"t" => EventType::Delete,
        _ => return None,
    };
    Some((i64::from_be_bytes(*revision), event_type))
}
