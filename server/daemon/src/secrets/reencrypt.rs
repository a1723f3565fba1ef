//! The leader's part: brings all Secrets under the current key, and forgets the keys before it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use trireme_identity::sealed_by;
use trireme_raft::Replica;
use trireme_state::{Command, Compare, Operation, RangeRequest, Revision, Txn};

use super::Keyring;

/// Between looks at whether there is another key: who rotates waits for the first Secrets no longer than that.
const LOOK: Duration = Duration::from_secs(1);
/// After a failure. What is behind it, as a damaged Secret, may last.
const RETRY: Duration = Duration::from_secs(30);

/// All Secrets are sealed by this key since this revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Done {
    key: u32,
    since: Revision,
}

impl Keyring {
    /// Runs on every server until `ended`, and works on the leader. A new leader looks at all Secrets again, which finds what its
    /// predecessor has left.
    pub async fn keep(self: Arc<Self>, replica: Arc<Replica>, ended: CancellationToken) {
        let leadership = replica.leadership();
        let mut done = None;
        loop {
            let leads = leadership.borrow().is_leader;
            let mut pause = LOOK;
            if !leads {
                done = None;
            } else if let Err(error) = self.look(&replica, &mut done, &ended).await {
                tracing::warn!(error = format!("{error:#}"), "encrypting Secrets anew");
                pause = RETRY;
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = ended.cancelled() => return,
            }
        }
    }

    async fn look(
        &self,
        replica: &Replica,
        done: &mut Option<Done>,
        ended: &CancellationToken,
    ) -> Result<()> {
        // Makes the first key, as soon as there may be one.
        let Some((key, _)) = self.current(replica).await? else {
            return Ok(());
        };
        let key = key.number();
        let since = match *done {
            Some(done) if done.key == key => done.since,
            _ => {
                self.seal_all(replica, key, ended).await?;
                if ended.is_cancelled() {
                    return Ok(());
                }
                let since = replica.read_barrier().await?;
                *done = Some(Done { key, since });
                since
            }
        };
        // What can still be read is not older than that.
        if replica.compacted() < since {
            return Ok(());
        }
        let old = self.old(replica)?;
        if !old.is_empty() {
            let delete = |key| Operation::Delete { key };
            let txn = Txn {
                success: old.into_iter().map(delete).collect(),
                ..Txn::default()
            };
            replica.propose(Command::Txn(txn)).await?;
            tracing::info!(
                key,
                "the keys that Secrets were encrypted by before are gone"
            );
        }
        Ok(())
    }

    /// One Secret after the other, so that the writes of others hardly wait.
    async fn seal_all(&self, replica: &Replica, key: u32, ended: &CancellationToken) -> Result<()> {
        let (mut sealed, mut closed) = (0_u64, 0_u64);
        let mut pages = self.pages();
        while let Some(page) = pages.next(replica)? {
            let outdated = page.iter().filter(|kv| sealed_by(&kv.value) != Some(key));
            for kv in outdated {
                if ended.is_cancelled() {
                    return Ok(());
                }
                match seal_anew(replica, &kv.key).await? {
                    true => sealed += 1,
                    false => closed += 1,
                }
            }
        }
        if sealed > 0 {
            tracing::info!(
                key,
                secrets = sealed,
                "Secrets are encrypted by another key"
            );
        }
        ensure!(
            closed == 0,
            "{closed} Secrets do not open, and stay as they are: write them again, or delete them"
        );
        Ok(())
    }
}

/// Writes a value as it is, so that it is sealed by the current key. False where it does not open. Whoever changes it first has
/// sealed it himself.
async fn seal_anew(replica: &Replica, key: &Bytes) -> Result<bool> {
    let found = replica.range(&RangeRequest {
        start: key.clone(),
        ..RangeRequest::default()
    })?;
    let Some(kv) = found.kvs.into_iter().next() else {
        return Ok(true);
    };
    if sealed_by(&kv.value).is_some() {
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
