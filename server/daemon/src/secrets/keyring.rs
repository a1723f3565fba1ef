//! The sealing keys of a cluster, and what is done with them.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock, Weak};

use anyhow::{Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tonic::Status;
use trireme_identity::{Material, SealingKey, new_material, sealed_by};
use trireme_model::kinds::SECRET;
use trireme_proto::v1::SecretsReply;
use trireme_raft::{ProposeError, Replica, Sealing};
use trireme_state::{
    Command, Compare, KeyValue, Operation, RangeError, RangeRequest, Reply, Revision, Txn,
};

use super::root::Root;
use super::{ALL, CURRENT, OLD, SEALING_LEVEL};

/// Old keys at once. Each is needed for as long as history is kept; who rotates more often than that is told to wait.
const OLD_MAX: usize = 16;
/// Bytes of Secrets that are looked at together.
const PAGE_BYTES: usize = 1 << 20;

/// A sealing key as it is stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Kept {
    number: u32,
    /// Sealed by the root, in Base64.
    material: String,
    made: String,
}

impl Kept {
    fn encode(&self) -> Result<Bytes, ProposeError> {
        Ok(serde_json::to_vec(self).map_err(broken)?.into())
    }
}

/// Seals and opens what passes one replica.
pub struct Keyring {
    replica: Weak<Replica>,
    root: SealingKey,
    noted: Root,
    /// What the keys of Secrets begin with.
    secrets: String,
    /// Those that were needed. One that is gone from the store may still open what is on its way to a watcher.
    known: RwLock<BTreeMap<u32, Arc<SealingKey>>>,
}

/// A sealing key is sealed for this place.
fn place(number: u32) -> String {
    format!("{}{number}", ALL[0])
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Keys as they are stored, with the revision of each.
fn kept(replica: &Replica, start: &str, end: &str) -> Result<Vec<(Kept, Revision)>, RangeError> {
    let found = replica.range(&RangeRequest {
        start: bytes(start),
        end: bytes(end),
        ..RangeRequest::default()
    })?;
    let read = |kv: &KeyValue| -> Result<(Kept, Revision), RangeError> {
        let kept = serde_json::from_slice(&kv.value);
        let kept = kept.map_err(|error| RangeError::Storage(format!("a sealing key: {error}")))?;
        Ok((kept, kv.mod_revision))
    };
    found.kvs.iter().map(read).collect()
}

impl Keyring {
    /// For the replica, which everything passes through from now on.
    ///
    /// # Errors
    /// Where the root does not open the keys that the replica has.
    pub fn attach(replica: &Arc<Replica>, root: &Material) -> Result<Arc<Keyring>> {
        let keyring = Arc::new(Keyring {
            replica: Arc::downgrade(replica),
            root: SealingKey::new(0, root),
            noted: Root::of(root),
            secrets: SECRET.prefix(None),
            known: RwLock::default(),
        });
        for (kept, _) in kept(replica, ALL[0], ALL[1])? {
            ensure!(
                keyring.opened(&kept).is_some(),
                "the store's Secrets are sealed by another key than this directory has in tls/ (its name is {}): put back the \
                 files that were there when the server last ran",
                keyring.noted.name
            );
        }
        replica.seal_by(keyring.clone());
        Ok(keyring)
    }

    /// For a backup.
    pub fn root(&self, without_key: bool) -> Root {
        let mut root = self.noted.clone();
        if without_key {
            root.key.clear();
        }
        root
    }

    fn opened(&self, kept: &Kept) -> Option<SealingKey> {
        let sealed = STANDARD.decode(&kept.material).ok()?;
        let material = self.root.open(place(kept.number).as_bytes(), &sealed)?;
        let material: Material = material.try_into().ok()?;
        Some(SealingKey::new(kept.number, &material))
    }

    fn known(&self, number: u32) -> Option<Arc<SealingKey>> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known.get(&number).cloned()
    }

    fn key(&self, number: u32) -> Option<Arc<SealingKey>> {
        if let Some(key) = self.known(number) {
            return Some(key);
        }
        let replica = self.replica.upgrade()?;
        let stored = kept(&replica, ALL[0], ALL[1]).ok()?;
        let opened = stored.iter().filter_map(|(kept, _)| self.opened(kept));
        let opened = opened.map(|key| (key.number(), Arc::new(key)));
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        known.extend(opened);
        known.get(&number).cloned()
    }

    /// A new key for the store.
    fn make(&self, number: u32) -> Result<Bytes, ProposeError> {
        let sealed = new_material()
            .and_then(|material| self.root.seal(place(number).as_bytes(), &material))
            .map_err(broken)?;
        let kept = Kept {
            number,
            material: STANDARD.encode(sealed),
            made: Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
        };
        kept.encode()
    }

    /// The key that is sealed by now, with the revision that its place was last changed at. `None` while the cluster does
    /// not seal yet.
    pub(super) async fn current(
        &self,
        replica: &Replica,
    ) -> Result<Option<(Arc<SealingKey>, Revision)>, ProposeError> {
        let stored = || kept(replica, CURRENT, "").map_err(broken);
        let mut found = stored()?;
        if found.is_empty() {
            if replica.level() < SEALING_LEVEL {
                return Ok(None);
            }
            let first = exchange(0, self.make(1)?);
            // Where another server comes first, that one's is applied here.
            replica.propose(Command::Txn(first)).await?;
            found = stored()?;
        }
        let Some((kept, revision)) = found.pop() else {
            let late = "this server has yet to learn of the key that Secrets are sealed by";
            return Err(ProposeError::NoLeader(late.to_owned()));
        };
        let key = self
            .key(kept.number)
            .ok_or_else(|| broken(format!("sealing key {} does not open", kept.number)))?;
        Ok(Some((key, revision)))
    }

    /// Makes another key; the leader seals all Secrets anew by it.
    pub async fn rotate(&self) -> Result<(), Status> {
        let replica = self.replica()?;
        let barrier = replica.read_barrier().await;
        barrier.map_err(|error| Status::unavailable(error.to_string()))?;
        let failed = |error: ProposeError| Status::unavailable(error.to_string());
        if self.current(&replica).await.map_err(failed)?.is_none() {
            return Err(Status::failed_precondition(format!(
                "Secrets are not encrypted yet: the servers have agreed on level {}, and encrypt from level {SEALING_LEVEL} on; \
                 `trireme status` says what holds them back",
                replica.level()
            )));
        }
        if self.old(&replica).map_err(unreadable)?.len() >= OLD_MAX {
            return Err(Status::failed_precondition(format!(
                "{OLD_MAX} older keys are still needed for what was overwritten a moment ago: try again in some minutes"
            )));
        }
        let mut found = kept(&replica, CURRENT, "").map_err(unreadable)?;
        let Some((last, revision)) = found.pop() else {
            return Err(Status::unavailable("this server is behind; try again"));
        };
        let mut txn = exchange(revision, self.make(last.number + 1).map_err(failed)?);
        txn.success.push(Operation::Put {
            key: old_place(last.number),
            value: last.encode().map_err(failed)?,
        });
        match replica.propose(Command::Txn(txn)).await.map_err(failed)? {
            Reply::Txn(reply) if reply.succeeded => Ok(()),
            _ => Err(Status::aborted("somebody else rotates at this moment")),
        }
    }

    /// How far sealing is, as this server has it.
    pub fn standing(&self) -> Result<SecretsReply, Status> {
        let replica = self.replica()?;
        let mut reply = SecretsReply {
            root: self.noted.name.clone(),
            ..SecretsReply::default()
        };
        if let Some((current, _)) = kept(&replica, CURRENT, "").map_err(unreadable)?.pop() {
            reply.key = current.number;
            reply.made = current.made;
        }
        let old = kept(&replica, OLD, &after(OLD)).map_err(unreadable)?;
        reply.old_keys = old.iter().map(|(old, _)| old.number).collect();
        let mut pages = self.pages();
        while let Some(page) = pages.next(&replica).map_err(unreadable)? {
            reply.secrets += page.len() as u64;
            let is_outdated = |kv: &&KeyValue| sealed_by(&kv.value) != Some(reply.key);
            reply.outdated += page.iter().filter(is_outdated).count() as u64;
        }
        Ok(reply)
    }

    /// Old keys, by where they are stored.
    pub(super) fn old(&self, replica: &Replica) -> Result<Vec<Bytes>, RangeError> {
        let old = kept(replica, OLD, &after(OLD))?;
        Ok(old.iter().map(|(old, _)| old_place(old.number)).collect())
    }

    /// All Secrets as they are kept.
    pub(super) fn pages(&self) -> Pages {
        Pages {
            next: Some(bytes(&self.secrets)),
            end: bytes(&after(&self.secrets)),
        }
    }

    fn replica(&self) -> Result<Arc<Replica>, Status> {
        let replica = self.replica.upgrade();
        replica.ok_or_else(|| Status::unavailable("this server is stopping"))
    }

    fn is_secret(&self, key: &[u8]) -> bool {
        key.starts_with(self.secrets.as_bytes())
    }
}

/// Exchanges the current key, if it is still the one of `revision`; 0: if there is none.
fn exchange(revision: Revision, next: Bytes) -> Txn {
    let key = Bytes::from_static(CURRENT.as_bytes());
    let mut txn = Txn::default();
    txn.compare.push(Compare::ModRevision {
        key: key.clone(),
        equals: revision,
    });
    txn.success.push(Operation::Put { key, value: next });
    txn
}

fn old_place(number: u32) -> Bytes {
    // In the order of their numbers.
    format!("{OLD}{number:010}").into()
}

/// The end of the range of keys that begin with this prefix, which ends with a slash.
fn after(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

/// Nothing was proposed, for a reason that waiting does not mend.
fn broken(error: impl std::fmt::Display) -> ProposeError {
    ProposeError::Unsealed(error.to_string())
}

fn unreadable(error: RangeError) -> Status {
    Status::internal(error.to_string())
}

/// Secrets, some at a time.
pub(super) struct Pages {
    next: Option<Bytes>,
    end: Bytes,
}

impl Pages {
    pub fn next(&mut self, replica: &Replica) -> Result<Option<Vec<KeyValue>>, RangeError> {
        let Some(start) = self.next.take() else {
            return Ok(None);
        };
        let page = replica.range_as_kept(&RangeRequest {
            start,
            end: self.end.clone(),
            limit_bytes: PAGE_BYTES,
            uncounted: true,
            ..RangeRequest::default()
        })?;
        if let Some(last) = page.kvs.last().filter(|_| page.more) {
            self.next = Some([&last.key[..], &[0]].concat().into());
        }
        Ok(Some(page.kvs))
    }
}

impl Sealing for Keyring {
    fn concerns(&self, txn: &Txn) -> bool {
        let mut operations = txn.success.iter().chain(&txn.failure);
        operations.any(|it| matches!(it, Operation::Put { key, .. } if self.is_secret(key)))
    }

    fn seal(&self, mut txn: Txn) -> BoxFuture<'_, Result<Txn, ProposeError>> {
        Box::pin(async move {
            let replica = self.replica.upgrade();
            let replica = replica.ok_or_else(|| ProposeError::Stopped("shutting down".into()))?;
            let current = self.current(&replica).await?;
            txn.compare.push(Compare::ModRevision {
                key: Bytes::from_static(CURRENT.as_bytes()),
                equals: current.as_ref().map_or(0, |(_, revision)| *revision),
            });
            let Some((by, _)) = current else {
                return Ok(txn);
            };
            for operation in txn.success.iter_mut().chain(&mut txn.failure) {
                if let Operation::Put { key, value } = operation
                    && self.is_secret(key)
                {
                    *value = by.seal(key, value).map_err(broken)?.into();
                }
            }
            Ok(txn)
        })
    }

    fn open(&self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        let number = sealed_by(value)?;
        let opened = self.key(number).and_then(|by| by.open(key, value));
        if opened.is_none() {
            let key = String::from_utf8_lossy(key);
            tracing::error!(%key, number, "a stored value does not open: it is damaged, or its key is gone");
        }
        opened.map(Bytes::from)
    }
}
