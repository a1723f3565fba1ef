//! Re-encryption, run by the leader: rewrites all Secrets with the current key, then deletes the old keys.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use trireme_identity::encryption_key_number;
use trireme_raft::Replica;
use trireme_state::{Command, Compare, Operation, RangeRequest, Revision, Txn};

use super::Keyring;

/// Interval between checks for a new key, which bounds the delay before re-encryption starts.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying after a failure. The delay is long because the cause, such as a corrupt Secret, may persist.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The result of a completed re-encryption pass: from revision `since` on, every Secret is encrypted with the key
/// numbered `key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CompletedPass {
    key: u32,
    since: Revision,
}

impl Keyring {
    /// Re-encrypts Secrets whenever the encryption key changes. This task runs on every server until shutdown, but only
    /// does work on the leader. A new leader scans all Secrets again, to find any that the previous leader did not
    /// re-encrypt.
    pub async fn run_reencryption(
        self: Arc<Self>,
        replica: Arc<Replica>,
        shutdown: CancellationToken,
    ) {
        let leadership = replica.leadership();
        let mut done = None;
        loop {
            let is_leader = leadership.borrow().is_leader;
            let mut delay = POLL_INTERVAL;
            if !is_leader {
                done = None;
            } else if let Err(error) = self.reconcile(&replica, &mut done, &shutdown).await {
                tracing::warn!(error = format!("{error:#}"), "failed to re-encrypt Secrets");
                delay = RETRY_INTERVAL;
            }
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = shutdown.cancelled() => return,
            }
        }
    }

    async fn reconcile(
        &self,
        replica: &Replica,
        done: &mut Option<CompletedPass>,
        shutdown: &CancellationToken,
    ) -> Result<()> {
        // As a side effect, `current` creates the first encryption key as soon as the cluster version supports
        // encryption.
        let Some((key, _)) = self.current(replica).await? else {
            return Ok(());
        };
        let key = key.number();
        let since = match *done {
            Some(done) if done.key == key => done.since,
            _ => {
                self.reencrypt_all(replica, key, shutdown).await?;
                if shutdown.is_cancelled() {
                    return Ok(());
                }
                let since = replica.read_barrier().await?;
                *done = Some(CompletedPass { key, since });
                since
            }
        };

        // Keep the old keys until all revisions before the re-encryption are compacted.
        if replica.compacted() < since {
            return Ok(());
        }
        let old = self.old_keys(replica)?;
        if !old.is_empty() {
            let delete = |key| Operation::Delete { key };
            let txn = Txn {
                success: old.into_iter().map(delete).collect(),
                ..Txn::default()
            };
            replica.propose(Command::Txn(txn)).await?;
            tracing::info!(key, "deleted the previous encryption keys");
        }
        Ok(())
    }

    /// Re-encrypts one Secret at a time, so that other writes are barely delayed.
    async fn reencrypt_all(
        &self,
        replica: &Replica,
        key: u32,
        shutdown: &CancellationToken,
    ) -> Result<()> {
        let mut reencrypted = 0_u64;
        let mut undecryptable = 0_u64;
        let mut pages = self.pages();
        while let Some(page) = pages.next(replica)? {
            let outdated = page
                .iter()
                .filter(|kv| encryption_key_number(&kv.value) != Some(key));
            for kv in outdated {
                if shutdown.is_cancelled() {
                    return Ok(());
                }
                match reencrypt_one(replica, &kv.key).await? {
                    true => reencrypted += 1,
                    false => undecryptable += 1,
                }
            }
            // A pass that finds nothing to re-encrypt never waits, so it must yield explicitly.
            tokio::task::yield_now().await;
        }

        if reencrypted > 0 {
            tracing::info!(
                key,
                secrets = reencrypted,
                "re-encrypted Secrets with the current key"
            );
        }

        ensure!(
            undecryptable == 0,
            "failed to decrypt {undecryptable} Secrets, which were left unchanged: rewrite or delete them"
        );
        Ok(())
    }
}

/// Writes a Secret back unchanged, which encrypts it with the current key. Returns false if the Secret cannot be
/// decrypted. If a client writes the Secret concurrently, the client's write wins; it also uses the current key.
async fn reencrypt_one(replica: &Replica, key: &Bytes) -> Result<bool> {
    let found = replica.range(&RangeRequest {
        start: key.clone(),
        ..RangeRequest::default()
    })?;
    let Some(kv) = found.kvs.into_iter().next() else {
        return Ok(true);
    };
    if encryption_key_number(&kv.value).is_some() {
        return Ok(false);
    }
    let txn = Txn {
        compare: vec![Compare::ModRevision {
            key: kv.key.clone(),
            equals: kv.mod_revision,
        }],
        success: vec![Operation::Put {
            key: kv.key,
            value: kv.value,
        }],
        failure: Vec::new(),
    };
    let written = replica.propose(Command::Txn(txn)).await;
    written.with_context(|| String::from_utf8_lossy(key).into_owned())?;
    Ok(true)
}
