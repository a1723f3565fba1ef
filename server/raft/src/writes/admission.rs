//! Write admission: the leader's decision whether to propose a command at the quota or on a full disk.
//!
//! Commands that grow the store are rejected. Deletes, compaction and updates that keep an object's size are proposed.
//! On a full disk they are also throttled: each one first copies the old value into the history, and frees space only
//! after the history has been compacted and every replica has reclaimed its files (`capacity/reclaim.rs`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trireme_state::layout::{Record, live_key};
use trireme_state::{Command, Operation};

use crate::capacity::full_disks::FullDisks;
use crate::capacity::quota::Quota;
use crate::consensus::apply_waiter::ApplyWaiter;
use crate::consensus::node::RaftNode;
use crate::elections::leader_transfer::LeaderTransfer;
use crate::fault_point::FaultPoint;
use crate::protocol::message::ProposeResponse;
use crate::storage::applied::Applied;
use crate::storage::disk_space::{DiskMonitor, MIN_DELETE_BYTES, MIN_RECLAIM_BYTES};
use crate::storage::engine::{Column, Engine};
use crate::storage::log::LogStore;
use crate::writes::history_limit::HistoryCompactor;

/// An update may add this many bytes to a value without counting as growth. That is enough to renew a Lease, or to mark
/// an encrypted Secret for deletion.
const MAX_UPDATE_GROWTH_BYTES: usize = 256;
/// An update may add this many bytes to an object that is being deleted. Kubernetes deletes pods and namespaces in
/// several updates, which add conditions and container states.
const MAX_TERMINATING_GROWTH_BYTES: usize = 16 << 10;
/// The JSON field that marks an object that is being deleted.
const TERMINATING_FIELD: &str = "\"deletionTimestamp\":\"";
/// On a full disk, the leader compacts the history each time that it has admitted this many bytes. A follower therefore
/// receives the compaction before the history has used up the follower's reserve.
const MAX_UNCOMPACTED_BYTES: u64 = 4 << 20;
/// On a full disk, the leader checks at this interval that its log is still being committed. Followers whose disks are
/// critically full accept no entries, and a rejection is more useful to a client than an unknown outcome.
const COMMIT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between checks of the free space while a command waits for space to be reclaimed.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state of the throttle for commands that are admitted on a full disk. Commands pass it one at a time.
#[derive(Default)]
struct Throttle {
    uncompacted_bytes: u64,
    commit_checked_at: Option<Instant>,
}

/// Returns the size of the values that the operations copy into the history, or `None` if they grow the store.
/// `current_bytes` returns the size of a key's current value, if the key exists.
fn replaced_bytes(
    operations: &[Operation],
    current_bytes: impl Fn(&[u8]) -> Option<usize>,
) -> Option<u64> {
    let mut replaced = 0;
    let mut written = 0;
    let mut allowance = 0;
    for operation in operations {
        let (key, value) = match operation {
            Operation::Get { .. } => continue,
            Operation::Delete { key } => (key, None),
            Operation::Put { key, value } => (key, Some(value)),
        };
        let current = current_bytes(key);
        replaced += current.map_or(0, |bytes| key.len() + bytes);
        written += value.map_or(0, |value| key.len() + value.len());
        if let (Some(_), Some(value)) = (current, value) {
            let text = std::str::from_utf8(value).unwrap_or_default();
            allowance += match text.contains(TERMINATING_FIELD) {
                true => MAX_TERMINATING_GROWTH_BYTES,
                false => MAX_UPDATE_GROWTH_BYTES,
            };
        }
    }
    (written <= replaced + allowance).then_some(replaced as u64)
}

/// Decides on the leader which commands may be proposed.
pub struct Admission {
    node: Arc<RaftNode>,
    engine: Arc<dyn Engine>,
    log: LogStore,
    applied: Arc<Applied>,
    space: Arc<DiskMonitor>,
    waiter: Arc<ApplyWaiter>,
    quota: Arc<Quota>,
    full_disks: Arc<FullDisks>,
    transfer: Arc<LeaderTransfer>,
    compactor: Arc<HistoryCompactor>,
    throttle: tokio::sync::Mutex<Throttle>,
}

impl Admission {
    pub fn new(
        node: &Arc<RaftNode>,
        engine: &Arc<dyn Engine>,
        log: &LogStore,
        applied: &Arc<Applied>,
        space: &Arc<DiskMonitor>,
        waiter: &Arc<ApplyWaiter>,
        quota: &Arc<Quota>,
        full_disks: &Arc<FullDisks>,
        transfer: &Arc<LeaderTransfer>,
        compactor: &Arc<HistoryCompactor>,
    ) -> Self {
        Self {
            node: node.clone(),
            engine: engine.clone(),
            log: log.clone(),
            applied: applied.clone(),
            space: space.clone(),
            waiter: waiter.clone(),
            quota: quota.clone(),
            full_disks: full_disks.clone(),
            transfer: transfer.clone(),
            compactor: compactor.clone(),
            throttle: tokio::sync::Mutex::default(),
        }
    }

    /// Decides whether the leader may propose an encoded command. The error is the response to send instead.
    pub async fn admit(&self, command: &Bytes) -> Result<(), ProposeResponse> {
        let reject = |reason| Err(ProposeResponse::DiskFull { reason });
        // The etcd key space has its own quota.
        let quota = if Command::is_etcd(command) {
            None
        } else {
            self.quota.rejection_reason(command.len() as u64)
        };
        let Some(reason) = self.full_disks.rejection_reason() else {
            return match quota {
                Some(reason) if self.history_cost(command).is_none() => reject(reason),
                _ => Ok(()),
            };
        };
        if self.transfer.full_disk_target().is_some() {
            // This leader's disk is full, and it is about to transfer leadership to a server with free space. Respond
            // with `NotLeader`, so that the caller retries there.
            return Err(ProposeResponse::NotLeader { leader: None });
        }

        // A delete only uses up more space if the storage engine cannot reclaim any.
        if self.engine.state_bytes().is_none() {
            return reject(reason);
        }
        if !self.node.leadership.borrow().is_leader {
            return Err(ProposeResponse::NotLeader { leader: None });
        }

        let Some(cost) = self.history_cost(command) else {
            return reject(reason);
        };
        // Leave a quarter of the proposal timeout for committing the command.
        let deadline = Instant::now() + self.node.timing.propose() * 3 / 4;
        let waiting = Box::pin(self.wait_for_space(cost + command.len() as u64, deadline));
        match tokio::time::timeout_at(deadline, waiting).await {
            Ok(true) => Ok(()),
            _ if !self.node.leadership.borrow().is_leader => {
                Err(ProposeResponse::NotLeader { leader: None })
            }
            _ => reject(format!(
                "{reason}, and too little space is left even for deletes; remove other files from the disk or \
                 enlarge it"
            )),
        }
    }

    /// Returns the number of bytes that a command adds to the history, or `None` if the command grows the store.
    fn history_cost(&self, command: &Bytes) -> Option<u64> {
        if FaultPoint::RejectDeletes.fires() {
            return None;
        }
        let txn = match Command::decode(command.clone()).ok()? {
            Command::Txn(txn) | Command::Sequence(txn) => txn,
            Command::Etcd(commands) => {
                return (!commands.into_iter().any(trireme_state::etcd::needs_space)).then_some(0);
            }
            Command::EtcdImport(_) => return None,
            _ => return Some(0),
        };
        let current_bytes = |key: &[u8]| {
            let key = live_key(key);
            let record = self.engine.get(Column::State, &key).ok()??;
            Some(Record::decode(&key, record).ok()?.value.len())
        };
        let success = replaced_bytes(&txn.success, current_bytes)?;
        Some(success.max(replaced_bytes(&txn.failure, current_bytes)?))
    }

    /// Waits until a command that writes `bytes` fits on a full disk. Returns false if waiting cannot help.
    async fn wait_for_space(&self, bytes: u64, deadline: Instant) -> bool {
        let mut throttle = self.throttle.lock().await;
        if self.space.measure() < MIN_RECLAIM_BYTES {
            return false;
        }

        let checked_at = throttle.commit_checked_at;
        if checked_at.is_none_or(|at| at.elapsed() >= COMMIT_CHECK_INTERVAL) {
            if !self
                .waiter
                .wait_for_index(self.log.position().last_index, deadline)
                .await
            {
                return false;
            }
            throttle.commit_checked_at = Some(Instant::now());
        }

        if throttle.uncompacted_bytes >= MAX_UNCOMPACTED_BYTES {
            if !self
                .compactor
                .compact(self.applied.progress().revision)
                .await
            {
                return false;
            }
            throttle.uncompacted_bytes = 0;
        }

        // The bytes are written twice: to the WAL, and then to an SST file.
        while self.space.measure() < MIN_DELETE_BYTES + 2 * bytes {
            tokio::time::sleep(SPACE_POLL_INTERVAL).await;
        }
        throttle.uncompacted_bytes += bytes;
        true
    }
}
