//! Reads and writes the records under `/credentials/`.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;
use trireme_raft::{ProposeError, ReadError, Replica};
use trireme_state::{
    CREDENTIALS_CLUSTER_VERSION, ClusterVersion, Command, Compare, Operation, RangeError,
    RangeRequest, Reply, Revision, Txn,
};

use crate::storage::stored::prefix_range;

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error(transparent)]
    Barrier(#[from] ReadError),
    #[error(transparent)]
    Read(#[from] RangeError),
    #[error(transparent)]
    Write(#[from] ProposeError),
    #[error("a stored record is invalid: {0}")]
    Invalid(#[from] serde_json::Error),
    #[error("another change came first; try again")]
    Conflict,
    #[error(
        "this needs cluster version {CREDENTIALS_CLUSTER_VERSION}, but the cluster has version {0}: upgrade all servers \
         and finalize the upgrade; `trireme status` shows what blocks that"
    )]
    NotFinalized(ClusterVersion),
}

impl From<RecordError> for Status {
    fn from(error: RecordError) -> Status {
        let message = error.to_string();
        match error {
            RecordError::NotFinalized(_) => Status::failed_precondition(message),
            RecordError::Read(_) | RecordError::Invalid(_) => Status::internal(message),
            _ => Status::unavailable(message),
        }
    }
}

/// A record, and the revision at which it was written. The revision of a missing record is 0.
pub struct Record<T> {
    pub key: Bytes,
    pub value: Option<T>,
    pub revision: Revision,
}

impl<T: Serialize + DeserializeOwned> Record<T> {
    /// Reads a record from the local replica.
    pub fn read(replica: &Replica, key: String) -> Result<Record<T>, RecordError> {
        let stored = replica.get(key.as_bytes())?;
        let value = stored.as_ref().map(|kv| serde_json::from_slice(&kv.value));
        Ok(Record {
            key: key.into(),
            value: value.transpose()?,
            revision: stored.map_or(0, |kv| kv.mod_revision),
        })
    }

    /// Returns the precondition that the record is still as it was read.
    pub fn unchanged(&self) -> Compare {
        Compare::ModRevision {
            key: self.key.clone(),
            equals: self.revision,
        }
    }

    /// Returns a transaction that replaces the record, unless it has changed.
    pub fn replacement(&self, value: &T) -> Result<Txn, RecordError> {
        Ok(Txn {
            compare: vec![self.unchanged()],
            success: vec![Operation::Put {
                key: self.key.clone(),
                value: serde_json::to_vec(value)?.into(),
            }],
            failure: Vec::new(),
        })
    }
}

/// Returns the records under a prefix, by the rest of their keys.
pub fn list<T: DeserializeOwned>(
    replica: &Replica,
    prefix: &str,
) -> Result<BTreeMap<String, T>, RecordError> {
    let (start, end) = prefix_range(prefix);
    let found = replica.range(&RangeRequest {
        start,
        end,
        ..RangeRequest::default()
    })?;
    let mut records = BTreeMap::new();
    for kv in found.kvs {
        let name = String::from_utf8_lossy(&kv.key[prefix.len()..]).into_owned();
        records.insert(name, serde_json::from_slice(&kv.value)?);
    }
    Ok(records)
}

/// Writes a record unless it already has this value.
pub async fn ensure<T>(replica: &Replica, key: String, value: T) -> Result<(), RecordError>
where
    T: Serialize + DeserializeOwned + PartialEq,
{
    let record = Record::read(replica, key)?;
    if record.value.as_ref() == Some(&value) {
        return Ok(());
    }
    commit(replica, record.replacement(&value)?).await
}

pub fn is_supported(replica: &Replica) -> bool {
    replica.cluster_version() >= CREDENTIALS_CLUSTER_VERSION
}

pub fn check_supported(replica: &Replica) -> Result<(), RecordError> {
    match is_supported(replica) {
        true => Ok(()),
        false => Err(RecordError::NotFinalized(replica.cluster_version())),
    }
}

pub async fn commit(replica: &Replica, txn: Txn) -> Result<(), RecordError> {
    check_supported(replica)?;
    match replica.propose(Command::Txn(txn)).await? {
        Reply::Txn(reply) if reply.succeeded => Ok(()),
        _ => Err(RecordError::Conflict),
    }
}

/// Waits until the local replica has every committed write.
pub async fn catch_up(replica: &Replica) -> Result<(), RecordError> {
    replica.read_barrier().await?;
    Ok(())
}
