//! The leader's part: brings all Secrets under the current key, and forgets the keys before it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use trireme_identity::encryption_key_number;
use trireme_raft::Replica;
use trireme_state::{Command, Compare, Operation, RangeRequest, Revision, Txn};

use super::Keyring;

/// Between looks at whether there is another key: who rotates waits for the first Secrets no longer than that.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a failure. What is behind it, as a damaged Secret, may last.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// All Secrets are sealed by this key since this revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CompletedPass {
    key: u32,
    since: Revision,
}

impl Keyring {
    /// Runs on every server until `ended`, and works on the leader. A new leader looks at all Secrets again, which finds what its
    /// predecessor has left.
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
        // Makes the first key, as soon as there may be one.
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
        // What can still be read is not older than that.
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

    /// One Secret after the other, so that the writes of others hardly wait.
    async fn reencrypt_all(
        &self,
        replica: &Replica,
        key: u32,
        shutdown: &CancellationToken,
    ) -> Result<()> {
        let (mut reencrypted, mut undecryptable) = (0_u64, 0_u64);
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

/// Writes a value as it is, so that it is sealed by the current key. False where it does not open. Whoever changes it first has
/// sealed it himself.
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
