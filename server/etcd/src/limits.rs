//! The limits that keep etcd clients from starving the cluster, with which they share the Raft log and the process.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until, timeout};
use trireme_proto_etcd::{Operation, Request, TxnRequest};
use trireme_state::etcd::Error;

use crate::{Result, locked};

/// etcd's default `--max-request-bytes`.
pub const MAX_REQUEST_BYTES: usize = 1536 << 10;
/// etcd's limit for a gRPC message, which is also the size of a watch fragment.
pub const MAX_MESSAGE_BYTES: usize = 2 << 20;
/// etcd's timeout for a request.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// A server's writes in the log share this many slots, so a write of the cluster waits for at most one such batch.
const WRITE_SLOTS: usize = 512;
/// A write takes one slot per operation, and one more for each multiple of this size.
const BYTES_PER_SLOT: usize = 2 << 10;
/// Expensive writes are paced to this cost per second, which is about a tenth of the Raft thread's time.
const COST_PER_SECOND: f64 = (128 << 20) as f64;
/// The slots already cover this cost of an ordinary write.
const FREE_COST: u64 = 64 << 10;
/// Lease renewals may run this far ahead of the pacing, so that an expensive write does not make leases expire.
const RENEWAL_LEAD: Duration = Duration::from_secs(1);
/// The memory of all large requests and unsent responses together.
const MAX_MEMORY_BYTES: usize = 1 << 30;
/// Smaller messages are limited only by the number of calls.
const MIN_TRACKED_BYTES: usize = 8 << 10;
/// The number of calls in progress, including open streams.
const MAX_CALLS: usize = 32_768;
/// The number of watches of all streams together.
const MAX_WATCHES: usize = 100_000;
/// A snapshot takes a thread, and holds the names of all keys in memory.
const MAX_SNAPSHOTS: usize = 1;
/// Large reads and password hashes each take a thread.
const MAX_BLOCKING_TASKS: usize = 2;

/// The resources that all clients of a server share. Each is in use until its permit is dropped.
pub struct Limits {
    calls: Arc<Semaphore>,
    watches: Arc<Semaphore>,
    snapshots: Arc<Semaphore>,
    blocking_tasks: Arc<Semaphore>,
    write_slots: Arc<Semaphore>,
    renewal_slots: Arc<Semaphore>,
    scan_slots: Arc<Semaphore>,
    memory_bytes: Arc<Semaphore>,
    /// The time until which writes wait because of the cost of earlier ones.
    writes_paused_until: Mutex<Instant>,
}

impl Limits {
    /// Returns the limits of an idle server.
    pub fn new() -> Limits {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Limits {
            calls: semaphore(MAX_CALLS),
            watches: semaphore(MAX_WATCHES),
            snapshots: semaphore(MAX_SNAPSHOTS),
            blocking_tasks: semaphore(MAX_BLOCKING_TASKS),
            write_slots: semaphore(WRITE_SLOTS),
            renewal_slots: semaphore(WRITE_SLOTS),
            scan_slots: semaphore(WRITE_SLOTS),
            memory_bytes: semaphore(MAX_MEMORY_BYTES),
            writes_paused_until: Mutex::new(Instant::now()),
        }
    }

    /// Returns the permit for a call, or an error if there are too many.
    pub fn admit_call(&self) -> Result<OwnedSemaphorePermit> {
        try_acquire(&self.calls, 1).ok_or(Error::TOO_MANY_REQUESTS)
    }

    /// Returns the permit for a watch, or an error if there are too many.
    pub fn admit_watch(&self) -> Result<OwnedSemaphorePermit> {
        try_acquire(&self.watches, 1).ok_or(Error::TOO_MANY_WATCHES)
    }

    /// Returns the permit for a snapshot, or an error if another one is in progress.
    pub fn admit_snapshot(&self) -> Result<OwnedSemaphorePermit> {
        try_acquire(&self.snapshots, 1).ok_or(Error::TOO_MANY_REQUESTS)
    }

    /// Returns true if any client has a watch.
    pub fn has_watches(&self) -> bool {
        self.watches.available_permits() < MAX_WATCHES
    }

    /// Waits until a write may be proposed, and returns its slots. The caller keeps them until the write has been applied.
    pub async fn admit_write(
        &self,
        request: &Request,
        operation_count: usize,
    ) -> Result<OwnedSemaphorePermit> {
        let class = WriteClass::of(request);
        let admission = async {
            let slots = match class {
                WriteClass::Renewal => acquire(&self.renewal_slots, 1),
                WriteClass::Bounded => {
                    let slot_count = operation_count + request.encoded_len() / BYTES_PER_SLOT;
                    acquire(&self.write_slots, slot_count.min(WRITE_SLOTS))
                }
                WriteClass::Scan => acquire(&self.scan_slots, WRITE_SLOTS),
            };
            let slots = slots.await?;
            self.wait_for_pacing(class).await;
            Ok(slots)
        };
        timeout(REQUEST_TIMEOUT, admission)
            .await
            .unwrap_or(Err(Error::TOO_MANY_REQUESTS))
    }

    async fn wait_for_pacing(&self, class: WriteClass) {
        let lead = match class {
            WriteClass::Renewal => RENEWAL_LEAD,
            WriteClass::Bounded | WriteClass::Scan => Duration::ZERO,
        };
        let paused_until = *locked(&self.writes_paused_until);
        if paused_until > Instant::now() + lead {
            sleep_until(paused_until - lead).await;
        }
    }

    /// Delays later writes in proportion to the cost of an applied one.
    pub fn charge_write(&self, cost: u64) {
        if cost > FREE_COST {
            let pause = Duration::from_secs_f64((cost - FREE_COST) as f64 / COST_PER_SECOND);
            let mut paused_until = locked(&self.writes_paused_until);
            *paused_until = Instant::now().max(*paused_until) + pause;
        }
    }

    /// Reserves the memory for a buffer. Returns `None` if the buffer is too small to be tracked.
    pub fn reserve_memory(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>> {
        if bytes < MIN_TRACKED_BYTES {
            return Ok(None);
        }
        let permits = bytes.try_into().unwrap_or(u32::MAX);
        match try_acquire(&self.memory_bytes, permits) {
            Some(memory) => Ok(Some(memory)),
            None => Err(Error::TOO_MANY_REQUESTS),
        }
    }

    /// Counts a buffer against the memory limit for as long as any part of it is in use.
    pub fn track_buffer(&self, bytes: Vec<u8>) -> Result<Bytes> {
        Ok(match self.reserve_memory(bytes.len())? {
            Some(_memory) => Bytes::from_owner(TrackedBuffer { bytes, _memory }),
            None => bytes.into(),
        })
    }

    /// Runs `work` on a blocking thread, as soon as fewer than [`MAX_BLOCKING_TASKS`] are in use.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = acquire(&self.blocking_tasks, 1).await?;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        task.await.unwrap_or(Err(Error::STOPPED))
    }
}

/// A class of writes. Each class has its own slots, so that it does not queue behind the others.
#[derive(Clone, Copy)]
enum WriteClass {
    /// A lease renewal.
    Renewal,
    /// A write to single keys, whose cost follows from its size.
    Bounded,
    /// A write whose cost is unknown in advance. It takes all slots of its class, so such writes run one at a time.
    Scan,
}

impl WriteClass {
    fn of(request: &Request) -> WriteClass {
        match request {
            Request::LeaseRenew(_) => WriteClass::Renewal,
            Request::Put(_) | Request::LeaseGrant(_) => WriteClass::Bounded,
            Request::DeleteRange(delete) if delete.range_end.is_empty() => WriteClass::Bounded,
            Request::Txn(txn) if !txn_scans(txn) => WriteClass::Bounded,
            _ => WriteClass::Scan,
        }
    }
}

/// Returns true if a transaction accesses a range of keys or a past revision.
fn txn_scans(txn: &TxnRequest) -> bool {
    let compares_range = txn
        .compare
        .iter()
        .any(|compare| !compare.range_end.is_empty());
    compares_range || txn.operations().any(operation_scans)
}

fn operation_scans(operation: &Operation) -> bool {
    match operation {
        Operation::RequestRange(range) => !range.range_end.is_empty() || range.revision > 0,
        Operation::RequestDeleteRange(delete) => !delete.range_end.is_empty(),
        Operation::RequestPut(_) => false,
        Operation::RequestTxn(nested) => txn_scans(nested),
    }
}

/// A buffer that counts against [`MAX_MEMORY_BYTES`] until it is dropped.
struct TrackedBuffer {
    bytes: Vec<u8>,
    _memory: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for TrackedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn try_acquire(semaphore: &Arc<Semaphore>, permits: u32) -> Option<OwnedSemaphorePermit> {
    semaphore.clone().try_acquire_many_owned(permits).ok()
}

async fn acquire(semaphore: &Arc<Semaphore>, permits: usize) -> Result<OwnedSemaphorePermit> {
    let acquired = semaphore.clone().acquire_many_owned(permits as u32).await;
    acquired.map_err(|_| Error::STOPPED)
}
