//! The keyring: stores and rotates a cluster's encryption keys, and encrypts and decrypts Secrets with them.

use std::collections::BTreeMap;
use std::sync::{Arc, RwLock, Weak};

use anyhow::{Context, Result, anyhow};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tonic::Status;
use trireme_identity::{EncryptionKey, KeyMaterial, encryption_key_number, new_material};
use trireme_model::kinds::SECRET;
use trireme_proto::v1::SecretsReply;
use trireme_raft::{Encryption, ProposeError, Replica};
use trireme_state::{
    Command, Compare, KeyValue, Operation, RangeError, RangeRequest, Reply, Revision, Txn, View,
};

use super::{CURRENT_KEY, ENCRYPTION_CLUSTER_VERSION, KEY_RANGE, OLD_KEY_PREFIX, root};

/// Maximum number of old encryption keys. An old key is kept until the revisions that it encrypted are compacted. At
/// this limit, rotation is rejected until an old key has been deleted.
const MAX_OLD_KEYS: usize = 16;
/// Maximum size of one page, in bytes, when all stored Secrets are read page by page.
const PAGE_BYTES: usize = 1 << 20;

/// An encryption key as it is stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct StoredKey {
    number: u32,
    /// The key material, encrypted by the root key and base64-encoded.
    material: String,
    made: String,
}

impl StoredKey {
    fn encode(&self) -> Result<Bytes, ProposeError> {
        Ok(serde_json::to_vec(self).map_err(permanent_error)?.into())
    }

    fn new(number: u32, material: &KeyMaterial, root: &KeyMaterial) -> Result<Self, ProposeError> {
        let encrypted = EncryptionKey::new(0, root)
            .encrypt(associated_data(number).as_bytes(), material)
            .map_err(permanent_error)?;
        Ok(StoredKey {
            number,
            material: STANDARD.encode(encrypted),
            made: Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
        })
    }

    fn generate(number: u32, root: &KeyMaterial) -> Result<Bytes, ProposeError> {
        let material = new_material().map_err(permanent_error)?;
        StoredKey::new(number, &material, root)?.encode()
    }

    fn decrypt(&self, root: &KeyMaterial) -> Option<KeyMaterial> {
        let encrypted = STANDARD.decode(&self.material).ok()?;
        let associated_data = associated_data(self.number);
        let material = EncryptionKey::new(0, root).decrypt(associated_data.as_bytes(), &encrypted);
        material?.try_into().ok()
    }
}

/// Encrypts and decrypts the Secrets that pass through one replica.
pub struct Keyring {
    replica: Weak<Replica>,
    /// The root keys that this server has. One of them encrypts all stored keys.
    roots: RwLock<Vec<KeyMaterial>>,
    /// Storage key prefix of Secrets.
    secret_prefix: String,
    /// Cache of decrypted encryption keys. A key stays in the cache after it is deleted from the store, because it may
    /// still be needed to decrypt events that have not reached a watcher yet.
    cached: RwLock<BTreeMap<u32, Arc<EncryptionKey>>>,
}

/// Returns the AEAD associated data with which the root key encrypts the Secret encryption key numbered `number`.
fn associated_data(number: u32) -> String {
    format!("{}{number}", KEY_RANGE[0])
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Returns the stored encryption keys in a range, each with its revision.
fn stored_keys(
    replica: &Replica,
    start: &str,
    end: &str,
) -> Result<Vec<(StoredKey, Revision)>, RangeError> {
    let found = replica.range(&RangeRequest {
        start: bytes(start),
        end: bytes(end),
        ..RangeRequest::default()
    })?;
    let read = |kv: &KeyValue| -> Result<(StoredKey, Revision), RangeError> {
        let stored_key = serde_json::from_slice(&kv.value);
        let stored_key = stored_key.map_err(|error| {
            RangeError::Storage(format!("failed to parse a stored encryption key: {error}"))
        })?;
        Ok((stored_key, kv.mod_revision))
    };
    found.kvs.iter().map(read).collect()
}

/// Returns the one of `roots` that decrypts all encryption keys in a store.
pub fn find_root_key(store: &dyn View, roots: &[KeyMaterial]) -> Result<KeyMaterial> {
    let request = RangeRequest {
        start: bytes(KEY_RANGE[0]),
        end: bytes(KEY_RANGE[1]),
        ..RangeRequest::default()
    };
    let mut keys: Vec<StoredKey> = Vec::new();
    for stored in trireme_state::range(store, &request)?.kvs {
        keys.push(serde_json::from_slice(&stored.value)?);
    }

    let decrypts_all = |root: &&KeyMaterial| keys.iter().all(|key| key.decrypt(root).is_some());
    roots.iter().find(decrypts_all).copied().with_context(|| {
        format!(
            "the stored Secrets cannot be decrypted with the key (named {}) in this data directory's tls/: restore the \
             tls/ files that the server last ran with. The key is {}, or without that file, it derives from \
             tls/peer-ca-key.pem",
            roots.first().map(root::name).unwrap_or_default(),
            root::FILE
        )
    })
}

impl Keyring {
    /// Creates a keyring and installs it in the replica, whose reads and writes then pass through it.
    ///
    /// # Errors
    /// Returns an error if none of `roots` decrypts the replica's stored keys.
    pub fn attach(replica: &Arc<Replica>, roots: &[KeyMaterial]) -> Result<Arc<Keyring>> {
        let keyring = Arc::new(Keyring {
            replica: Arc::downgrade(replica),
            roots: RwLock::new(roots.to_vec()),
            secret_prefix: SECRET.prefix(None),
            cached: RwLock::default(),
        });
        keyring.root(replica)?;
        replica.set_encryption(keyring.clone());
        Ok(keyring)
    }

    pub fn set_roots(&self, roots: Vec<KeyMaterial>) {
        *trireme_sync::write(&self.roots) = roots;
    }

    fn roots(&self) -> Vec<KeyMaterial> {
        trireme_sync::read(&self.roots).clone()
    }

    /// Returns the root key that encrypts the keys in `store`.
    pub fn root_of(&self, store: &dyn View) -> Result<KeyMaterial> {
        find_root_key(store, &self.roots())
    }

    fn root(&self, replica: &Replica) -> Result<KeyMaterial> {
        let mut found = Err(anyhow!("failed to read the local replica"));
        replica.with_state(&mut |view| found = self.root_of(view));
        found
    }

    fn cached(&self, number: u32) -> Option<Arc<EncryptionKey>> {
        let cached = trireme_sync::read(&self.cached);
        cached.get(&number).cloned()
    }

    fn key(&self, number: u32) -> Option<Arc<EncryptionKey>> {
        if let Some(key) = self.cached(number) {
            return Some(key);
        }
        let replica = self.replica.upgrade()?;
        let stored = stored_keys(&replica, KEY_RANGE[0], KEY_RANGE[1]).ok()?;
        let roots = self.roots();
        let decrypted = stored.iter().filter_map(|(key, _)| {
            let material = roots.iter().find_map(|root| key.decrypt(root))?;
            Some((
                key.number,
                Arc::new(EncryptionKey::new(key.number, &material)),
            ))
        });
        let mut cached = trireme_sync::write(&self.cached);
        cached.extend(decrypted);
        cached.get(&number).cloned()
    }

    /// Returns the current key and the revision at which it was stored, creating the first key if necessary. Returns
    /// `None` while the cluster version does not support encryption.
    pub(super) async fn current(
        &self,
        replica: &Replica,
    ) -> Result<Option<(Arc<EncryptionKey>, Revision)>, ProposeError> {
        let stored = || stored_keys(replica, CURRENT_KEY, "").map_err(permanent_error);
        let mut found = stored()?;
        if found.is_empty() {
            if replica.cluster_version() < ENCRYPTION_CLUSTER_VERSION {
                return Ok(None);
            }
            let root = self.root(replica).map_err(permanent_error)?;
            let first = replace_current_key(0, StoredKey::generate(1, &root)?);
            // If another server creates the first encryption key concurrently, this transaction has no effect and the
            // other server's key is read below.
            replica.propose(Command::Txn(first)).await?;
            found = stored()?;
        }
        let Some((stored_key, revision)) = found.pop() else {
            let message = "this server has not yet applied the Raft log entry that contains the encryption key for Secrets";
            return Err(ProposeError::NoLeader(message.to_owned()));
        };
        let key = self.key(stored_key.number).ok_or_else(|| {
            permanent_error(format!(
                "failed to decrypt encryption key {}",
                stored_key.number
            ))
        })?;
        Ok(Some((key, revision)))
    }

    /// Creates a new current key. The leader then re-encrypts all Secrets with it.
    pub async fn rotate(&self) -> Result<(), Status> {
        self.rotate_under(None).await
    }

    /// Encrypts all stored keys with `root`, unless they already are. It also creates a new current key, because the
    /// previous root key has revealed the others.
    pub async fn switch_root(&self, root: &KeyMaterial) -> Result<(), Status> {
        match self.root(&*self.replica()?).map_err(unusable)? == *root {
            true => Ok(()),
            false => self.rotate_under(Some(*root)).await,
        }
    }

    async fn rotate_under(&self, next_root: Option<KeyMaterial>) -> Result<(), Status> {
        let replica = self.replica()?;
        let barrier = replica.read_barrier().await;
        barrier.map_err(|error| Status::unavailable(error.to_string()))?;
        let failed = |error: ProposeError| Status::unavailable(error.to_string());
        if self.current(&replica).await.map_err(failed)?.is_none() {
            return Err(Status::failed_precondition(format!(
                "Secrets are not encrypted yet: the cluster version is {}, and encryption requires version \
                 {ENCRYPTION_CLUSTER_VERSION}; `trireme status` shows what blocks finalizing the upgrade",
                replica.cluster_version()
            )));
        }

        if self.old_keys(&replica).map_err(unreadable)?.len() >= MAX_OLD_KEYS {
            return Err(Status::failed_precondition(format!(
                "cannot rotate the encryption key: {MAX_OLD_KEYS} previous keys are still needed for recently \
                 overwritten Secrets; try again in a few minutes"
            )));
        }

        let all = stored_keys(&replica, KEY_RANGE[0], KEY_RANGE[1]).map_err(unreadable)?;
        let Some((last, revision)) = all.iter().max_by_key(|(key, _)| key.number) else {
            return Err(Status::unavailable(
                "this server has not yet applied the Raft log entry that contains the current encryption key; try again",
            ));
        };
        let current_root = self.root(&replica).map_err(unusable)?;
        let next_root = next_root.unwrap_or(current_root);
        let next = StoredKey::generate(last.number + 1, &next_root).map_err(failed)?;

        let mut txn = replace_current_key(*revision, next);
        for (key, _) in &all {
            let material = key.decrypt(&current_root);
            let material =
                material.ok_or_else(|| Status::aborted("the root key has changed; try again"))?;
            let old = StoredKey {
                made: key.made.clone(),
                ..StoredKey::new(key.number, &material, &next_root).map_err(failed)?
            };
            txn.success.push(Operation::Put {
                key: old_storage_key(key.number),
                value: old.encode().map_err(failed)?,
            });
        }
        match replica.propose(Command::Txn(txn)).await.map_err(failed)? {
            Reply::Txn(reply) if reply.succeeded => Ok(()),
            _ => Err(Status::aborted(
                "another key rotation is in progress; try again",
            )),
        }
    }

    /// Returns the status of Secret encryption on this server: the current key, the old keys, and the number of Secrets
    /// that are not yet encrypted with the current key.
    pub fn encryption_status(&self) -> Result<SecretsReply, Status> {
        let replica = self.replica()?;
        let mut reply = SecretsReply {
            root: root::name(&self.root(&replica).map_err(unusable)?),
            ..SecretsReply::default()
        };
        if let Some((current, _)) = stored_keys(&replica, CURRENT_KEY, "")
            .map_err(unreadable)?
            .pop()
        {
            reply.key = current.number;
            reply.made = current.made;
        }
        let old = stored_keys(&replica, OLD_KEY_PREFIX, &prefix_end(OLD_KEY_PREFIX))
            .map_err(unreadable)?;
        reply.old_keys = old.iter().map(|(old, _)| old.number).collect();
        let mut pages = self.pages();
        while let Some(page) = pages.next(&replica).map_err(unreadable)? {
            reply.secrets += page.len() as u64;
            let is_outdated = |kv: &&KeyValue| encryption_key_number(&kv.value) != Some(reply.key);
            reply.outdated += page.iter().filter(is_outdated).count() as u64;
        }
        Ok(reply)
    }

    /// Returns the storage keys of the old encryption keys.
    pub(super) fn old_keys(&self, replica: &Replica) -> Result<Vec<Bytes>, RangeError> {
        let old = stored_keys(replica, OLD_KEY_PREFIX, &prefix_end(OLD_KEY_PREFIX))?;
        Ok(old
            .iter()
            .map(|(old, _)| old_storage_key(old.number))
            .collect())
    }

    /// Returns a pager over all Secrets in their stored form.
    pub(super) fn pages(&self) -> Pages {
        Pages {
            next: Some(bytes(&self.secret_prefix)),
            end: bytes(&prefix_end(&self.secret_prefix)),
        }
    }

    fn replica(&self) -> Result<Arc<Replica>, Status> {
        let replica = self.replica.upgrade();
        replica.ok_or_else(|| Status::unavailable("this server is stopping"))
    }

    fn is_secret(&self, key: &[u8]) -> bool {
        key.starts_with(self.secret_prefix.as_bytes())
    }
}

/// Returns a transaction that replaces the current key if it is still at `revision`, or creates it if `revision` is 0.
fn replace_current_key(revision: Revision, next: Bytes) -> Txn {
    let key = Bytes::from_static(CURRENT_KEY.as_bytes());
    let mut txn = Txn::default();
    txn.compare.push(Compare::ModRevision {
        key: key.clone(),
        equals: revision,
    });
    txn.success.push(Operation::Put { key, value: next });
    txn
}

fn old_storage_key(number: u32) -> Bytes {
    // Zero-pad the number so that keys sort numerically.
    format!("{OLD_KEY_PREFIX}{number:010}").into()
}

/// Returns the end of the key range for a prefix that ends with a slash.
fn prefix_end(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

/// Wraps an encryption failure in a `ProposeError`. The failure is permanent: the write was not proposed to Raft, and
/// retrying it does not help.
fn permanent_error(error: impl std::fmt::Display) -> ProposeError {
    ProposeError::Encryption(error.to_string())
}

fn unusable(error: anyhow::Error) -> Status {
    Status::internal(error.to_string())
}

fn unreadable(error: RangeError) -> Status {
    Status::internal(error.to_string())
}

/// Reads the stored Secrets page by page.
pub(super) struct Pages {
    next: Option<Bytes>,
    end: Bytes,
}

impl Pages {
    pub fn next(&mut self, replica: &Replica) -> Result<Option<Vec<KeyValue>>, RangeError> {
        let Some(start) = self.next.take() else {
            return Ok(None);
        };
        let page = replica.range_raw(&RangeRequest {
            start,
            end: self.end.clone(),
            limit_bytes: PAGE_BYTES,
            skip_count: true,
            ..RangeRequest::default()
        })?;
        self.next = crate::storage::stored::next_page_start(&page);
        Ok(Some(page.kvs))
    }
}

impl Encryption for Keyring {
    fn applies_to(&self, txn: &Txn) -> bool {
        let mut operations = txn.success.iter().chain(&txn.failure);
        operations
            .any(|operation| matches!(operation, Operation::Put { key, .. } if self.is_secret(key)))
    }

    fn encrypt(&self, mut txn: Txn) -> BoxFuture<'_, Result<Txn, ProposeError>> {
        Box::pin(async move {
            let replica = self.replica.upgrade();
            let replica = replica.ok_or_else(|| ProposeError::Stopped("shutting down".into()))?;
            let current = self.current(&replica).await?;
            txn.compare.push(Compare::ModRevision {
                key: Bytes::from_static(CURRENT_KEY.as_bytes()),
                equals: current.as_ref().map_or(0, |(_, revision)| *revision),
            });
            let Some((encryption_key, _)) = current else {
                return Ok(txn);
            };
            for operation in txn.success.iter_mut().chain(&mut txn.failure) {
                if let Operation::Put { key, value } = operation
                    && self.is_secret(key)
                {
                    *value = encryption_key
                        .encrypt(key, value)
                        .map_err(permanent_error)?
                        .into();
                }
            }
            Ok(txn)
        })
    }

    fn decrypt(&self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        let number = encryption_key_number(value)?;
        let decrypted = self
            .key(number)
            .and_then(|encryption_key| encryption_key.decrypt(key, value));
        if decrypted.is_none() {
            let key = String::from_utf8_lossy(key);
            tracing::error!(%key, number, "failed to decrypt a stored value: it is corrupt, or its encryption key is missing");
        }
        decrypted.map(Bytes::from)
    }
}
