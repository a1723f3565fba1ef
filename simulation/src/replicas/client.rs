//! A client that runs in a server's process, and reads and swaps keys directly on that server's replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use trireme_check::history::{Action, Outcome};
use trireme_raft::Replica;
use trireme_state::Reply;

use super::cluster::Cluster;
use crate::determinism;
use crate::keys::{self, RAW_PREFIX};

/// Request timeout, after which the outcome is unknown.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The clients share this many keys, and switch to new keys at this interval. Short histories per key keep the
/// linearizability check fast.
const KEYS: u64 = 4;
const KEY_ROTATION_NS: u64 = 5_000_000_000;

/// The value of a key and the revision that wrote it. An absent key has no value and revision 0.
type Version = (Option<u64>, u64);

/// Runs operations until the process ends. The checkers treat an operation that is pending at that time as unknown.
pub async fn run(cluster: &Cluster, replica: &Replica) -> ! {
    cluster.client_ids.update(|used| used + 1);
    let id = cluster.client_ids.get();
    let record = &cluster.record;
    let mut observed: BTreeMap<String, Version> = BTreeMap::new();
    let mut value = id << 32;
    loop {
        let think_ms = rand::random_range(1..=cluster.plan.think_ms);
        tokio::time::sleep(Duration::from_millis(think_ms)).await;
        if !cluster.clients_enabled.get() {
            continue;
        }

        let epoch = determinism::elapsed_ns() / KEY_ROTATION_NS;
        let key = format!("{RAW_PREFIX}{epoch}-{}", rand::random_range(0..KEYS));
        let Some((expected, revision)) = observed.remove(&key) else {
            record.invoke(id, &key, Action::Read);
            let reading = tokio::time::timeout(REQUEST_TIMEOUT, read(replica, &key));
            let found = reading.await.ok().flatten();
            let outcome = found.map_or(Outcome::Failed, |(value, _)| Outcome::Read(value));
            record.finish(id, &key, Action::Read, outcome, None);
            observed.extend(found.map(|version| (key, version)));
            continue;
        };
        value += 1;

        let new = Some(value);
        let action = Action::CompareAndSwap { expected, new };
        record.invoke(id, &key, action);
        let swapping = tokio::time::timeout(REQUEST_TIMEOUT, swap(replica, &key, revision, value));
        let (outcome, revision) = swapping.await.unwrap_or((Outcome::Unknown, None));
        record.finish(id, &key, action, outcome, revision);
        observed.extend(revision.map(|revision| (key, (new, revision))));
    }
}

/// Runs a linearizable read. Returns `None` if the read fails.
async fn read(replica: &Replica, key: &str) -> Option<Version> {
    replica.read_barrier().await.ok()?;
    Some(keys::read(replica, key).ok()?.map_or((None, 0), |kv| {
        let value = String::from_utf8_lossy(&kv.value).parse().ok();
        (value, kv.mod_revision)
    }))
}

/// Writes a value if the key was last modified at revision `equals`. Returns the revision of a successful write.
pub async fn swap(replica: &Replica, key: &str, equals: u64, value: u64) -> (Outcome, Option<u64>) {
    let command = keys::compare_and_swap(key, equals, Some(value));
    match replica.propose(command).await {
        Ok(Reply::Txn(reply)) if reply.succeeded => (Outcome::Done, Some(reply.revision)),
        Ok(_) => (Outcome::Mismatch, None),
        Err(error) if error.definitely_not_applied() => (Outcome::Failed, None),
        Err(_) => (Outcome::Unknown, None),
    }
}

/// Creates a key, and returns once a later attempt has found that it exists.
pub async fn create(replica: Arc<Replica>, key: &str) {
    const RETRY_INTERVAL: Duration = Duration::from_millis(10);
    while swap(&replica, key, 0, 0).await.0 != Outcome::Mismatch {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
